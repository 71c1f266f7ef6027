//! A queue whose senders never wait. It stays short because a message replaces those that it makes
//! obsolete.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::mpsc;

pub(super) trait Message {
    /// Whether `older` need not be delivered once this message is queued.
    fn replaces(&self, older: &Self) -> bool;

    /// Whether queued messages may depend on the one that this replaces.
    fn goes_first(&self) -> bool;
}

#[derive(Debug)]
pub(super) struct Sender<T> {
    queue: Weak<Mutex<VecDeque<T>>>,
    bell: mpsc::Sender<()>,
}

pub(super) struct Receiver<T> {
    queue: Arc<Mutex<VecDeque<T>>>,
    bell: mpsc::Receiver<()>,
}

pub(super) fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let queue = Arc::default();
    let (ring, bell) = mpsc::channel(1);
    (Sender { queue: Arc::downgrade(&queue), bell: ring }, Receiver { queue, bell })
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { queue: Weak::clone(&self.queue), bell: self.bell.clone() }
    }
}

impl<T: Message> Sender<T> {
    /// Queues a message, or drops it if the receiver is gone.
    pub(super) fn send(&self, message: T) {
        let Some(queue) = self.queue.upgrade() else { return };
        let mut queue = queue.lock();

        queue.retain(|older| !message.replaces(older));
        if message.goes_first() {
            queue.push_front(message);
        } else {
            queue.push_back(message);
        }
        let _ = self.bell.try_send(());
    }
}

impl<T> Receiver<T> {
    /// Returns `None` once all senders are gone. Cancelling it loses no message.
    pub(super) async fn recv(&mut self) -> Option<T> {
        loop {
            let next = self.queue.lock().pop_front();
            if next.is_some() {
                return next;
            }
            self.bell.recv().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Message for (char, u32) {
        fn replaces(&self, older: &Self) -> bool {
            self.0 == older.0
        }

        fn goes_first(&self) -> bool {
            self.0 == 'a'
        }
    }

    #[tokio::test]
    async fn a_late_receiver_gets_the_last_message_of_each_kind() {
        let (sender, mut receiver) = channel();
        for number in 0..=1000_u32 {
            sender.send(('b', number));
            sender.send(('a', number));
        }
        drop(sender);

        assert_eq!(receiver.recv().await, Some(('a', 1000)));
        assert_eq!(receiver.recv().await, Some(('b', 1000)));
        assert_eq!(receiver.recv().await, None);
    }
}
