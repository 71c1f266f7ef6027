//! A link without Ethernet headers between two namespaces: two TUN devices, and a thread that
//! carries packets between them.

use std::{
    fs::File,
    io::{Read, Write},
    os::{fd::AsFd, unix::net::UnixStream},
    thread::JoinHandle,
};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::{
    encrypted::open_device,
    host::{inside, ip},
};

/// The device's name at both ends.
pub(crate) const TUN_NAME: &str = "tun0";

pub(crate) struct TunLink {
    /// Closing this socket stops the thread.
    stop: Option<UnixStream>,
    thread: Option<JoinHandle<()>>,
}

impl TunLink {
    /// Connects two network namespaces. Each element of `ends` is `(namespace, address of its TUN
    /// device)`.
    pub(crate) fn new(ends: [(&str, &str); 2]) -> Self {
        let tun = Self::named(ends.map(|(netns, _)| (netns, TUN_NAME)));
        for (netns, address) in ends {
            ip(&format!("-n {netns} addr add {address} dev {TUN_NAME}"));
        }
        tun
    }

    /// Like [`Self::new`], but assigns no addresses. Each element of `ends` is `(namespace, device
    /// name)`.
    pub(crate) fn named(ends: [(&str, &str); 2]) -> Self {
        const IFF_TUN: i16 = 1;
        const IFF_NO_PI: i16 = 0x1000;
        let devices = ends.map(|(netns, name)| {
            let device = inside(netns, || open_device(name, IFF_TUN | IFF_NO_PI));
            ip(&format!("-n {netns} link set {name} up"));
            device
        });
        let (stop, stopped) = UnixStream::pair().unwrap();
        let thread = std::thread::spawn(move || carry(devices, &stopped));
        Self { stop: Some(stop), thread: Some(thread) }
    }
}

fn carry([mut one, mut other]: [File; 2], stopped: &UnixStream) {
    let mut buffer = vec![0; 70_000];
    loop {
        let mut ready = [one.as_fd(), other.as_fd(), stopped.as_fd()]
            .map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        poll(&mut ready, PollTimeout::NONE).unwrap();
        let [from_one, from_other, ends] = ready.map(|fd| fd.any().unwrap());
        if ends {
            return;
        }
        if from_one && let Ok(len) = one.read(&mut buffer) {
            // As on a real wire, a packet that cannot be written is lost.
            let _ = other.write(&buffer[..len]);
        }
        if from_other && let Ok(len) = other.read(&mut buffer) {
            let _ = one.write(&buffer[..len]);
        }
    }
}

impl Drop for TunLink {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
