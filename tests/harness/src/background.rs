//! Background work that runs during a test case until it is stopped: any closure, or a TCP stream
//! at full speed.

use std::{
    io::{Read, Write},
    net::{SocketAddrV4, TcpListener, TcpStream},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
};

use anyhow::{Context, Result, anyhow, ensure};
use mesh_lab::Lab;
use rustix::process::setpriority_process;

use crate::{cluster::SOON, wire::MARKER};

/// A background thread that runs until it is stopped.
#[derive(Debug)]
pub struct Background<T> {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<T>>>,
}

impl<T: Send + 'static> Background<T> {
    /// Runs `work` on a new thread. `work` must poll the stop flag that it is given.
    pub fn start(work: impl FnOnce(&AtomicBool) -> Result<T> + Send + 'static) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&stop);
        Self { stop, thread: Some(thread::spawn(move || work(&flag))) }
    }

    /// Sets the stop flag and waits for the thread's result.
    ///
    /// # Errors
    /// Fails if the work failed or panicked.
    pub fn stop(mut self) -> Result<T> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().context("the thread was already stopped")?;
        thread.join().map_err(|_| anyhow!("a thread panicked"))?
    }
}

impl<T> Drop for Background<T> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Gives the calling thread the lowest scheduling priority.
fn lower_priority() -> Result<()> {
    // On Linux, each thread has a priority of its own.
    setpriority_process(None, 19).context("lower the thread's priority")
}

/// A TCP connection that sends the text `MARKER` repeatedly, as fast as idle CPU time allows. The
/// receiver verifies every byte.
#[derive(Debug)]
pub struct Stream {
    sender: Background<u64>,
    receiver: Background<u64>,
}

impl Stream {
    /// Starts a TCP stream from the network namespace `from_netns` to the address `to` in
    /// `to_netns`.
    ///
    /// # Errors
    /// Fails if the connection cannot be established.
    pub fn start(from_netns: &Path, to_netns: &Path, to: SocketAddrV4) -> Result<Self> {
        let listener =
            Lab::inside_netns(to_netns, || TcpListener::bind(to).context("bind a stream's end"))?;
        let mut sender = Lab::inside_netns(from_netns, || {
            TcpStream::connect_timeout(&to.into(), SOON).context("connect a stream")
        })?;
        let (mut receiver, _) = listener.accept().context("accept a stream")?;
        sender.set_write_timeout(Some(SOON))?;
        receiver.set_read_timeout(Some(SOON))?;
        // The sender sends this block over and over, and the receiver compares each read with it. A
        // read is at most one block long, so it wraps around the block's end at most once.
        let block: Arc<[u8]> = MARKER.bytes().cycle().take(MARKER.len() << 14).collect();
        let blocks = Arc::clone(&block);
        let sender = Background::start(move |stop| {
            lower_priority()?;
            let mut sent = 0;
            while !stop.load(Ordering::Relaxed) {
                sender.write_all(&blocks).with_context(|| format!("send after {sent} bytes"))?;
                sent += blocks.len() as u64;
            }
            Ok(sent)
        });
        let receiver = Background::start(move |_| {
            lower_priority()?;
            let (mut buffer, mut received, mut offset) = (vec![0; block.len()], 0_u64, 0);
            loop {
                let length = receiver
                    .read(&mut buffer)
                    .with_context(|| format!("receive after {received} bytes"))?;
                if length == 0 {
                    return Ok(received);
                }
                let first = length.min(block.len() - offset);
                let same = buffer[..first] == block[offset..offset + first]
                    && buffer[first..length] == block[..length - first];
                ensure!(same, "corrupt data after {received} bytes");
                offset = (offset + length) % block.len();
                received += length as u64;
            }
        });
        Ok(Self { sender, receiver })
    }

    /// Stops the stream and returns the number of bytes sent, all of which have arrived.
    ///
    /// # Errors
    /// Fails if the connection was reset, stalled or lost data.
    pub fn stop(self) -> Result<u64> {
        let sent = self.sender.stop()?;
        let received = self.receiver.stop()?;
        ensure!(sent == received, "{sent} bytes were sent, but {received} arrived");
        Ok(sent)
    }
}
