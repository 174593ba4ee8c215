//! The choice of rustls's crypto provider.
//!
//! rustls infers a provider from its Cargo features, and panics if a program's dependencies enable two. Cairn therefore enables
//! only the one that its own features select, and always passes it explicitly.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// The provider for all of Cairn's TLS: aws-lc-rs with the feature `aws-lc-rs`, otherwise ring with the feature `ring`, otherwise
/// the process's default provider.
///
/// # Errors
/// If neither feature is enabled and the process has no default provider.
pub fn crypto_provider() -> Result<Arc<CryptoProvider>, rustls::Error> {
    #[cfg(feature = "aws-lc-rs")]
    let provider = Some(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    #[cfg(all(feature = "ring", not(feature = "aws-lc-rs")))]
    #[expect(deprecated, reason = "ring lacks post-quantum key exchange, which the feature `aws-lc-rs` offers")]
    let provider = Some(Arc::new(rustls::crypto::ring::default_provider()));
    #[cfg(not(any(feature = "ring", feature = "aws-lc-rs")))]
    let provider = None;
    provider.or_else(|| CryptoProvider::get_default().cloned()).ok_or_else(|| {
        let remedy =
            "enable the feature `ring` or `aws-lc-rs` of cairn-client or cairn-node, or call `CryptoProvider::install_default`";
        rustls::Error::General(format!("TLS needs a crypto provider: {remedy}"))
    })
}
