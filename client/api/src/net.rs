//! TCP connections and DNS caching, shared by clients and nodes.

pub(crate) mod crypto;
pub(crate) mod dns_cache;
pub(crate) mod tcp;
pub mod tls_error;
pub mod x509;
