//! Checksummed text files: a body followed by a line with its CRC-32.

/// Why a file failed validation.
pub(crate) type Corruption = &'static str;

/// Appends the checksum line. This is an on-disk format and must not change.
pub(crate) fn seal(body: &str) -> String {
    let checksum = crc32fast::hash(body.as_bytes());
    format!("{body}checksum {checksum:08x}\n")
}

/// Verifies the checksum and returns the body.
///
/// # Errors
/// If the file is corrupt.
pub(crate) fn open(bytes: &[u8]) -> Result<&str, Corruption> {
    let text = std::str::from_utf8(bytes).map_err(|_| "not valid UTF-8")?;
    let (body, checksum) = text.rsplit_once("checksum ").ok_or("no checksum")?;
    if checksum != format!("{:08x}\n", crc32fast::hash(body.as_bytes())) {
        return Err("checksum mismatch");
    }
    Ok(body)
}
