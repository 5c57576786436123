//! Makes a folder of certificates for a cluster that has no authority yet.
//!
//! The folder has the authority (`ca.pem`, `ca-key.pem`), and for each node a folder with the files that the node needs
//! (`cert.pem`, `key.pem`, `ca.pem`). A person with `ca-key.pem` can make a certificate for any node. So no node gets
//! that file; it is needed for new certificates only.
//!
//! Invariants:
//!
//! - Existing files are kept, except with `--renew`.
//! - Private keys are readable by their owner only, from the first byte on.
//! - A key is written before its certificate. So where there is a certificate, there is its key, and an interrupted run
//!   is recognised.

use std::fs::DirBuilder;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use x509_parser::prelude::{GeneralName, parse_x509_pem};
use zeroize::Zeroizing;

use super::authority::{Authority, AuthorityError, Life};
use super::peer::is_node_name;
use process::durable::{Access, OWNER_ONLY, replace_with};

/// A node that needs a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewNode {
    /// A DNS name in lower case, which is also the name of the node's folder.
    pub name: String,
    /// IP addresses to put into the certificate, for other programs that check them. Further DNS names are not allowed,
    /// because the node could impersonate the node of each such name.
    pub addresses: Vec<IpAddr>,
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Done {
    /// Whether the run made the authority.
    pub made_authority: bool,
    /// The nodes, in the order given.
    pub nodes: Vec<NodeDone>,
}

/// The result for one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeDone {
    pub name: String,
    /// Whether the certificate is new. Otherwise the node has kept its old one.
    pub made: bool,
}

/// Certificates cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// This cannot be the name of a node.
    #[error("{name:?} is not a node name: use a DNS name in lower case, of letters, digits, '-' and '.'")]
    Name { name: String },
    /// The authority's key or certificate is missing.
    #[error("{} has only half of an authority, as {missing} is missing: restore it from a backup, or use another directory", .dir.display())]
    HalfAuthority { dir: PathBuf, missing: &'static str },
    /// The authority has expired.
    #[error("the authority in {} has expired: create one in another directory, and add its ca.pem on all nodes", .dir.display())]
    Expired { dir: PathBuf },
    /// A node has a key but no certificate.
    #[error("{} has a key but no certificate: create both again with --renew", .dir.display())]
    HalfNode { dir: PathBuf },
    /// The authority cannot be used, or makes no certificate.
    #[error("{}: {source}", .dir.display())]
    Authority { dir: PathBuf, source: AuthorityError },
    /// A file or folder cannot be read or written.
    #[error("cannot read or write {}: {source}: check its path, its permissions and the space on its disk", .path.display())]
    File { path: PathBuf, source: io::Error },
}

/// Creates the authority and the node certificates that are missing. New certificates are valid from `now` for `life`,
/// but not longer than the authority. With `renew`, existing node certificates are replaced, too.
///
/// # Errors
///
/// Stops at the first [`BootstrapError`]. The nodes handled before it keep their certificates.
pub fn bootstrap(
    dir: &Path,
    nodes: &[NewNode],
    life: Duration,
    renew: bool,
    now: SystemTime,
) -> Result<Done, BootstrapError> {
    if let Some(node) = nodes.iter().find(|node| !is_node_name(&node.name)) {
        return Err(BootstrapError::Name { name: node.name.clone() });
    }
    make_folder(dir)?;
    let (authority, made_authority) = authority(dir, now)?;
    let mut life = Life::from_now(now, life);
    life.end = life.end.min(authority.life().end);
    let mut done = Vec::with_capacity(nodes.len());
    for node in nodes {
        let made = certify(dir, node, &authority, life, renew)?;
        done.push(NodeDone { name: node.name.clone(), made });
    }
    Ok(Done { made_authority, nodes: done })
}

/// Loads the authority from the folder, or creates one. Also returns whether the authority is new.
fn authority(dir: &Path, now: SystemTime) -> Result<(Authority, bool), BootstrapError> {
    let failed = |source| BootstrapError::Authority { dir: dir.to_owned(), source };
    let certificate_path = dir.join(AUTHORITY);
    let key_path = dir.join(AUTHORITY_KEY);
    let half = |missing| BootstrapError::HalfAuthority { dir: dir.to_owned(), missing };
    match (read(&certificate_path)?, read(&key_path)?) {
        (None, None) => {
            let authority = Authority::create(Life::from_now(now, AUTHORITY_LIFE)).map_err(failed)?;
            write(dir, AUTHORITY_KEY, &authority.key(), OWNER_ONLY)?;
            write(dir, AUTHORITY, authority.certificate(), PUBLIC)?;
            Ok((authority, true))
        }
        (Some(certificate), Some(key)) => {
            let authority = Authority::from_pem(&certificate, &key).map_err(failed)?;
            if authority.life().end <= now {
                return Err(BootstrapError::Expired { dir: dir.to_owned() });
            }
            Ok((authority, false))
        }
        (None, Some(_)) => Err(half(AUTHORITY)),
        (Some(_), None) => Err(half(AUTHORITY_KEY)),
    }
}

/// Issues a node's certificate if it is missing or `renew` is set. Returns whether a certificate was issued.
fn certify(dir: &Path, node: &NewNode, authority: &Authority, life: Life, renew: bool) -> Result<bool, BootstrapError> {
    let folder = dir.join(&node.name);
    let certificate_path = folder.join(CERTIFICATE);
    let key_path = folder.join(KEY);
    if !renew {
        match (exists(&certificate_path)?, exists(&key_path)?) {
            (false, false) => {}
            (true, _) => return Ok(false),
            (false, true) => return Err(BootstrapError::HalfNode { dir: folder }),
        }
    }
    let mut addresses = node.addresses.clone();
    if addresses.is_empty()
        && let Some(earlier) = read(&certificate_path)?
    {
        addresses = addresses_in(&earlier).unwrap_or_default();
    }
    let addresses = addresses.iter().map(IpAddr::to_string);
    let names: Vec<_> = [node.name.clone()].into_iter().chain(addresses).collect();
    let issued =
        authority.issue(&names, life).map_err(|source| BootstrapError::Authority { dir: dir.to_owned(), source })?;
    make_folder(&folder)?;
    write(&folder, KEY, &issued.key, OWNER_ONLY)?;
    write(&folder, AUTHORITY, authority.certificate(), PUBLIC)?;
    write(&folder, CERTIFICATE, &issued.certificate, PUBLIC)?;
    Ok(true)
}

/// The IP addresses of a certificate in PEM. `None` if the certificate is damaged.
fn addresses_in(certificate: &str) -> Option<Vec<IpAddr>> {
    let (_, pem) = parse_x509_pem(certificate.as_bytes()).ok()?;
    let certificate = pem.parse_x509().ok()?;
    let names = certificate.subject_alternative_name().ok()??;
    let address = |name: &GeneralName<'_>| match *name {
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d])),
        GeneralName::IPAddress(bytes) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    };
    Some(names.value.general_names.iter().filter_map(address).collect())
}

fn exists(path: &Path) -> Result<bool, BootstrapError> {
    path.try_exists().map_err(|source| BootstrapError::File { path: path.to_owned(), source })
}

fn make_folder(path: &Path) -> Result<(), BootstrapError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|source| BootstrapError::File { path: path.to_owned(), source })
}

/// The text of a file. `None` if there is no such file.
fn read(path: &Path) -> Result<Option<Zeroizing<String>>, BootstrapError> {
    match process::small_file::read_pem(path) {
        Ok(content) => Ok(Some(Zeroizing::new(String::from_utf8_lossy(&content).into_owned()))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(BootstrapError::File { path: path.to_owned(), source }),
    }
}

fn write(folder: &Path, name: &str, content: &str, mode: u32) -> Result<(), BootstrapError> {
    let written = replace_with(folder, name, Access::AtMost(mode), |file| file.write_all(content.as_bytes()));
    written.map_err(|error| {
        let (path, source) = error.into_parts();
        BootstrapError::File { path, source }
    })
}

const AUTHORITY: &str = "ca.pem";
const AUTHORITY_KEY: &str = "ca-key.pem";
const CERTIFICATE: &str = "cert.pem";
const KEY: &str = "key.pem";
const PUBLIC: u32 = 0o644;
const AUTHORITY_LIFE: Duration = Duration::from_secs(3652 * 24 * 3600);

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::super::files::TlsPaths;
    use super::super::{Configs, FilesError};
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn node(name: &str) -> NewNode {
        NewNode { name: name.to_owned(), addresses: vec!["10.0.0.1".parse().unwrap()] }
    }

    fn load(dir: &Path, name: &str, now: SystemTime) -> Result<Configs, FilesError> {
        let of = |file| dir.join(name).join(file);
        Configs::load(&TlsPaths { cert: of("cert.pem"), key: of("key.pem"), ca: of("ca.pem"), crl: None }, now)
    }

    fn made(done: &Done) -> Vec<bool> {
        done.nodes.iter().map(|node| node.made).collect()
    }

    #[test]
    fn each_node_gets_its_files_and_only_the_owner_can_read_keys() {
        let root = tempfile::tempdir().unwrap();
        let (dir, now) = (root.path().join("pki"), SystemTime::now());
        let done = bootstrap(&dir, &[node("node-a"), node("node-b")], DAY, false, now).unwrap();
        assert!(done.made_authority && made(&done) == [true, true]);
        for name in ["node-a", "node-b"] {
            let configs = load(&dir, name, now).unwrap();
            assert_eq!(configs.names.iter().collect::<Vec<_>>(), [name]);
            assert!(configs.not_after <= now + DAY && configs.not_after > now + DAY - Duration::from_secs(1));
            assert!(matches!(load(&dir, name, now + DAY), Err(FilesError::Expired { .. })));
        }
        for (file, mode) in [("ca-key.pem", 0o600), ("node-a/key.pem", 0o600), ("node-b/key.pem", 0o600), (".", 0o700)]
        {
            assert_eq!(fs::metadata(dir.join(file)).unwrap().permissions().mode() & 0o777, mode, "{file}");
        }
        let names: Vec<_> = fs::read_dir(dir.join("node-a")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(names.len(), 3, "nothing is left over: {names:?}");
    }

    #[test]
    fn certificates_are_kept_until_they_are_renewed() {
        let root = tempfile::tempdir().unwrap();
        let (dir, now) = (root.path(), SystemTime::now());
        bootstrap(dir, &[node("node-a")], DAY, false, now).unwrap();
        let inode = |file: &str| fs::metadata(dir.join(file)).unwrap().ino();
        let before = ["ca.pem", "ca-key.pem", "node-a/cert.pem", "node-a/key.pem"].map(inode);

        let done = bootstrap(dir, &[node("node-a"), node("node-b")], DAY, false, now).unwrap();
        assert!(!done.made_authority && made(&done) == [false, true]);
        assert_eq!(["ca.pem", "ca-key.pem", "node-a/cert.pem", "node-a/key.pem"].map(inode), before);
        assert_eq!(fs::read(dir.join("node-b/ca.pem")).unwrap(), fs::read(dir.join("ca.pem")).unwrap());

        let done = bootstrap(dir, &[node("node-a")], 2 * DAY, true, now).unwrap();
        assert!(!done.made_authority && made(&done) == [true]);
        assert!(load(dir, "node-a", now).unwrap().not_after > now + DAY);
        assert_eq!(["ca.pem", "ca-key.pem"].map(inode), before[..2]);
    }

    #[test]
    fn renewed_certificate_keeps_its_addresses_unless_others_are_given() {
        let root = tempfile::tempdir().unwrap();
        let renew = |addresses: &[IpAddr]| {
            let node = NewNode { addresses: addresses.to_vec(), ..node("node-a") };
            bootstrap(root.path(), &[node], DAY, true, SystemTime::now()).unwrap();
            addresses_in(&fs::read_to_string(root.path().join("node-a/cert.pem")).unwrap()).unwrap()
        };
        let both = ["10.0.0.1", "fd00::1"].map(|text| text.parse().unwrap());
        assert_eq!(renew(&both), both);
        assert_eq!(renew(&[]), both);
        assert_eq!(renew(&both[1..]), both[1..]);
    }

    #[test]
    fn a_key_without_its_certificate_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        let (dir, now) = (root.path(), SystemTime::now());
        let run = |renew| bootstrap(dir, &[node("node-a")], DAY, renew, now);
        run(false).unwrap();
        fs::remove_file(dir.join("node-a/cert.pem")).unwrap();
        assert!(matches!(run(false), Err(BootstrapError::HalfNode { .. })));
        run(true).unwrap();
        load(dir, "node-a", now).unwrap();

        for missing in ["ca.pem", "ca-key.pem"] {
            fs::rename(dir.join(missing), dir.join("away")).unwrap();
            let error = run(true).unwrap_err();
            assert!(matches!(error, BootstrapError::HalfAuthority { missing: file, .. } if file == missing), "{error}");
            assert!(!dir.join(missing).exists());
            fs::rename(dir.join("away"), dir.join(missing)).unwrap();
        }
        load(dir, "node-a", now).unwrap();
    }

    #[test]
    fn certificates_expire_no_later_than_the_authority() {
        let root = tempfile::tempdir().unwrap();
        let (dir, now) = (root.path(), SystemTime::now());
        bootstrap(dir, &[node("node-a")], 5000 * DAY, false, now).unwrap();
        assert!(load(dir, "node-a", now).unwrap().not_after <= now + AUTHORITY_LIFE);
        let later = bootstrap(dir, &[node("node-b")], DAY, false, now + AUTHORITY_LIFE);
        assert!(matches!(later, Err(BootstrapError::Expired { .. })));
        assert!(!dir.join("node-b").exists());
    }

    #[test]
    fn an_impossible_node_name_is_refused_before_anything_is_made() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("pki");
        for name in ["", "..", ".", "a/b", "../a", "/a", "Node", "a_b", "10.0.0.1", "*.a", "a.", "-a"] {
            let result = bootstrap(&dir, &[node("node-a"), node(name)], DAY, false, SystemTime::now());
            assert!(matches!(result, Err(BootstrapError::Name { .. })), "{name:?}");
            assert!(!dir.exists(), "{name:?}");
        }
    }
}
