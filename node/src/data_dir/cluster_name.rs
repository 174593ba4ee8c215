//! The file `cluster-name`: the `discovery.cluster_name` under which a directory was last used. A node with `discovery.peers` takes
//! its ids from its directory, so only the name tells it that the whole directory is another cluster's.

use std::io;
use std::path::Path;

use bytes::Bytes;
use cairn_storage::fs::{Fs, read_file, write_file_atomically};

use super::checksummed_file;
use crate::error::IdentityError;
use crate::settings::DiscoverySettings;

const FILE: &str = "cluster-name";
/// The first line, with the format version. Persisted.
const HEADING: &str = "cairn-cluster-name 1\n";
const FILE_BYTES_MAX: usize = 4096;

/// Rejects a used directory that has another name.
pub(crate) async fn check(fs: &dyn Fs, dir: &Path, settings: &DiscoverySettings) -> Result<(), IdentityError> {
    match read(fs, dir).await? {
        Some(found) if settings.is_enabled() && found != settings.cluster_name => Err(IdentityError::OtherName {
            path: dir.join(FILE).display().to_string(),
            found,
            expected: settings.cluster_name.clone(),
        }),
        _ => Ok(()),
    }
}

/// Records the name, if the settings have one.
pub(crate) async fn write(fs: &dyn Fs, dir: &Path, settings: &DiscoverySettings) -> io::Result<()> {
    let name = &settings.cluster_name;
    if name.is_empty() || read(fs, dir).await?.as_ref() == Some(name) {
        return Ok(());
    }
    write_file_atomically(fs, &dir.join(FILE), Bytes::from(checksummed_file::seal(&format!("{HEADING}{name}\n")))).await
}

/// A corrupt file counts as missing.
async fn read(fs: &dyn Fs, dir: &Path) -> io::Result<Option<String>> {
    let path = dir.join(FILE);
    if !fs.exists(&path).await? {
        return Ok(None);
    }
    let bytes = read_file(fs, &path, FILE_BYTES_MAX).await?;
    Ok(checksummed_file::open(&bytes).ok().and_then(|body| body.strip_prefix(HEADING)?.strip_suffix('\n')).map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use cairn_storage::fs::{MemoryFs, make_dir};

    use super::*;

    #[tokio::test]
    async fn version_one_format_is_stable_and_admits_only_its_name() {
        let (fs, dir) = (MemoryFs::new(), Path::new("data"));
        make_dir(&fs, dir).await.expect("is made");
        let named = |name: &str| DiscoverySettings { cluster_name: name.into(), peers: vec!["a".into()], advertise_host: None };
        check(&fs, dir, &named("staging")).await.expect("an older directory has no name");
        write(&fs, dir, &named("orders")).await.expect("is written");
        let file = read_file(&fs, &dir.join(FILE), FILE_BYTES_MAX).await.expect("is read");
        assert_eq!(file, checksummed_file::seal("cairn-cluster-name 1\norders\n"));
        check(&fs, dir, &named("orders")).await.expect("is the same");
        check(&fs, dir, &DiscoverySettings::default()).await.expect("cluster.id is checked instead");
        check(&fs, dir, &named("staging")).await.expect_err("is another");
    }
}
