//! URLs and variables. Opening a target sends no request.

use crate::{Error, Target, TargetOptions};

#[test]
fn paths_and_urls_are_parsed() {
    let directory = |path: &str| Target::Directory(path.into());
    let s3 = |prefix: &str| Target::S3 { bucket: "b".to_owned(), prefix: prefix.into() };
    let cases = [
        ("backups/12:00", directory("backups/12:00")),
        ("file:///a%20b", directory("/a b")),
        ("file://localhost/a", directory("/a")),
        ("s3://b", s3("")),
        ("S3://b/p/q/", s3("p/q")),
    ];
    for (text, target) in cases {
        assert_eq!(Target::parse(text).unwrap(), target);
    }
    for text in ["", "s3:/b", "s3://", "s3://host:9000/b", "s3://b/../p", "file://a/b", "file:a", "file:///a#b", "gs://b"] {
        assert!(matches!(Target::parse(text), Err(Error::InvalidTarget(_))), "{text}");
    }
}

#[test]
fn s3_needs_credentials_and_valid_variables() {
    let open = |variables: &[(&str, &str)]| {
        let variables = [("AWS_ENDPOINT_URL", "http://127.0.0.1:1")].iter().chain(variables);
        let variables = variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let opened = Target::parse("s3://b").unwrap().open(&TargetOptions { variables, ..TargetOptions::default() });
        opened.map(drop).map_err(|error| error.to_string())
    };
    let (id, secret) = (("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret"));
    assert_eq!(open(&[id, secret]), Ok(()));
    let incomplete: [&[_]; 5] = [
        &[],
        &[id],
        &[id, ("AWS_SECRET_ACCESS_KEY", "")],
        &[("AWS_ROLE_ARN", "role")],
        &[("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/credentials")],
    ];
    for variables in incomplete {
        assert!(open(variables).is_err_and(|error| error.contains("no S3 credentials")), "{variables:?}");
    }
    for invalid in [("AWS_ENDPOINT_URL", "localhost:9000"), ("AWS_REGION", "eu west"), ("AWS_SESSION_TOKEN", "a\nb")] {
        assert!(open(&[id, secret, invalid]).is_err_and(|error| error.starts_with(invalid.0)), "{invalid:?}");
    }
}

#[test]
fn digest_of_a_location_is_stable_and_ignores_its_spelling() {
    let digest = |url| Target::parse(url).unwrap().digests().unwrap()[0];
    for (urls, hashed) in [(["/mnt/prod", "file:///mnt//./prod/"], "/mnt/prod"), (["s3://b/prod", "S3://b/prod/"], "s3://b/prod")]
    {
        assert_eq!(urls.map(digest), [xxhash_rust::xxh3::xxh3_128(hashed.as_bytes()); 2]);
    }
}

#[test]
fn paths_to_one_directory_share_a_digest_even_if_it_is_missing() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path().canonicalize().unwrap();
    std::os::unix::fs::symlink("volume/backups", root.join("link")).unwrap();
    std::os::unix::fs::symlink("loop", root.join("loop")).unwrap();
    let digests = |path| Target::Directory(root.join(path)).digests().unwrap();
    let [real] = digests("volume/backups/prod")[..] else { panic!("a real path has one digest") };
    for path in ["link/prod", "other/../volume/backups/prod", "link/../backups/./prod"] {
        assert!(digests(path).contains(&real), "{path}");
    }
    assert!(!digests("loop/prod").contains(&real));
}

#[test]
fn only_a_writer_creates_the_directory() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("a/b");
    let target = Target::Directory(path.clone());
    assert!(matches!(target.open(&TargetOptions::default()), Err(Error::NoArchive)) && !path.exists());
    target.open(&TargetOptions { create: true, ..TargetOptions::default() }).unwrap();
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&path.metadata().unwrap().permissions()) & 0o777, 0o700);
}
