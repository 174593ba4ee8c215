//! What a connection's TLS handshake established, for access control.

use std::sync::{Arc, OnceLock};

/// Clones share one cell, because the handshake ends after the connection is handed to the server. It ends before the first
/// request. The default is a plain-text connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnectionSecurity(Arc<OnceLock<Option<Vec<String>>>>);

impl ConnectionSecurity {
    /// Records a completed handshake, with the names in the client's certificate if it presented one.
    pub(crate) fn establish(&self, names: Option<Vec<String>>) {
        self.0.get_or_init(|| names);
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.0.get().is_some()
    }

    /// Whether the client presented a verified certificate, which may have no names.
    pub(crate) fn has_certificate(&self) -> bool {
        self.0.get().is_some_and(Option::is_some)
    }

    /// The DNS names, in lower case, and the URIs of the verified client certificate. Empty if there is none.
    pub(crate) fn names(&self) -> &[String] {
        self.0.get().and_then(Option::as_deref).unwrap_or_default()
    }
}
