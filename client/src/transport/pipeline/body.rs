//! A request as encoded.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::prefetch;
use tokio::sync::OwnedSemaphorePermit;

/// The bytes of a request; cheap to clone.
#[derive(Clone)]
pub(crate) enum Body {
    Plain(Bytes),
    /// With the room that they take among those in flight: a copy that waits to leave keeps it, also when its caller has given up.
    Admitted(Arc<(Bytes, OwnedSemaphorePermit)>),
}

impl Body {
    /// Lets it hold its room from now on, unless it has some.
    pub(crate) fn admit(&mut self, permit: OwnedSemaphorePermit) {
        if let Self::Plain(bytes) = self {
            *self = Self::Admitted(Arc::new((std::mem::take(bytes), permit)));
        }
    }

    /// Asks for the memory that dropping it needs.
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
