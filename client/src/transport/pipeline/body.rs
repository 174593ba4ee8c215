//! The encoded body of a request.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::prefetch;
use tokio::sync::OwnedSemaphorePermit;

/// The bytes of a request. Clones are cheap.
#[derive(Clone)]
pub(crate) enum Body {
    Plain(Bytes),
    /// Bytes with their admission permit. A clone that is still queued keeps the permit, even after the caller has timed out.
    Admitted(Arc<(Bytes, OwnedSemaphorePermit)>),
}

impl Body {
    /// Attaches an admission permit, unless the body already has one.
    pub(crate) fn admit(&mut self, permit: OwnedSemaphorePermit) {
        if let Self::Plain(bytes) = self {
            *self = Self::Admitted(Arc::new((std::mem::take(bytes), permit)));
        }
    }

    /// Prefetches the memory that dropping the body will touch.
    pub(crate) fn prefetch(&self) {
        self.first().into_iter().for_each(prefetch);
    }
}

impl<T: Into<Bytes>> From<T> for Body {
    fn from(bytes: T) -> Self {
        Self::Plain(bytes.into())
    }
}

impl Deref for Body {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        match self {
            Self::Plain(bytes) => bytes,
            Self::Admitted(admitted) => &admitted.0,
        }
    }
}
