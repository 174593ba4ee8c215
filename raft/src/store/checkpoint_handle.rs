//! The snapshot data that openraft passes around: a handle to a checkpoint, not its bytes.

use bytes::Bytes;
use cairn_storage::{Checkpoint, CheckpointCursor, CheckpointError, CompleteCheckpoint, ShardStore, StoreError};

/// openraft's snapshot data.
pub(crate) enum CheckpointHandle {
    /// This node's state store, which is read when a follower needs a checkpoint.
    Local(ShardStore),
    /// Fully received and ready to become current.
    Received(Box<CompleteCheckpoint>),
}

impl CheckpointHandle {
    /// Installs the checkpoint as the current state of `store`.
    pub async fn install_into(self, store: &ShardStore) -> Result<(), CheckpointError> {
        let complete = match self {
            Self::Received(complete) => *complete,
            Self::Local(source) => {
                let mut frames = Frames::of(source.checkpoint().await?);
                let mut install = store.begin_install(0).await?;
                while let Some(frame) = frames.next().await? {
                    install.write(frame).await?;
                }
                install.finish().await?
            }
        };
        store.switch(complete).await.map(|_| ())
    }
}

/// Reads the frames of a checkpoint in order.
pub(crate) struct Frames {
    checkpoint: Checkpoint,
    cursor: Option<CheckpointCursor>,
}

impl Frames {
    pub fn of(checkpoint: Checkpoint) -> Self {
        Self { checkpoint, cursor: Some(CheckpointCursor::default()) }
    }

    pub async fn next(&mut self) -> Result<Option<Bytes>, StoreError> {
        let Some(cursor) = self.cursor.take() else { return Ok(None) };
        let (frame, next) = self.checkpoint.read(cursor).await?;
        self.cursor = next;
        Ok(Some(frame))
    }
}
