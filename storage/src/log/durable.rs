//! A watchable value: the last index of a shard that is known to be synced.

use tokio::sync::watch;

pub(super) struct DurableIndex {
    /// `None` once the WAL has stopped.
    sender: Option<watch::Sender<Option<u64>>>,
    receiver: watch::Receiver<Option<u64>>,
}

impl DurableIndex {
    pub fn new(index: Option<u64>) -> Self {
        let (sender, receiver) = watch::channel(index);
        Self { sender: Some(sender), receiver }
    }

    pub fn get(&self) -> Option<u64> {
        *self.receiver.borrow()
    }

    pub fn subscribe(&self) -> watch::Receiver<Option<u64>> {
        self.receiver.clone()
    }

    /// Raises it to `index`, if that is higher.
    pub fn raise(&self, index: Option<u64>) {
        self.set(self.get().max(index));
    }

    /// Lowers it to `index`, if that is lower.
    pub fn lower(&self, index: Option<u64>) {
        self.set(self.get().min(index));
    }

    /// Closes the channel for current and future subscribers.
    pub fn end(&mut self) {
        self.sender = None;
    }

    fn set(&self, index: Option<u64>) {
        if let Some(sender) = &self.sender {
            sender.send_if_modified(|durable| std::mem::replace(durable, index) != index);
        }
    }
}
