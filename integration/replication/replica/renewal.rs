//! A replica reads new certificates, wherever a renewal puts them. The sandbox must not keep it from that.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use support::mounted::Mounted;
use support::networked::revocation_list;

use super::node::{Node, TwoNodes};
use super::writer::Writer;

/// Puts the files of a version into a place, and removes those of the one before. Returns the folder where the replica looks
/// for them.
type Renewal = fn(place: &Path, version: u32, files: &[(&str, Vec<u8>)]) -> PathBuf;

#[test]
fn renewed_certificate_authority_and_revocation_list_are_read_behind_links() {
    let renewals: [(&str, Renewal); 5] = [
        ("files are replaced", replace_files),
        ("a link to the directory is turned", turn_folder),
        ("a link at the end of several is turned", turn_last_link),
        ("links to the files are turned, as by certbot", turn_files),
        ("the kubelet turns a link between them", mount),
    ];
    for (what, renew) in renewals {
        let (nodes, writer) = (TwoNodes::new(), Writer::new());
        let place = nodes.path().join("place");
        fs::create_dir(&place).unwrap();
        let at = renew(&place, 1, &files(&nodes));
        let mut command = nodes.command_with("127.0.0.1:0", &at);
        let mut node = Node::start_by(command.arg("--tls-crl").arg(at.join("crl.pem")));
        writer.create(&nodes, node.address()).unwrap();

        // Another authority: neither end accepts the other one unless the replica reads all four files.
        fs::remove_dir_all(nodes.path().join("pki")).unwrap();
        nodes.certify();
        renew(&place, 2, &files(&nodes));
        node.await_line("reloaded the certificate");
        let session = writer.open(&nodes, node.address(), 1, 1, true);
        assert!(session.is_ok(), "{what}: {session:?}");
        assert_eq!(node.terminate().0.code(), Some(0));
    }
}

fn files(nodes: &TwoNodes) -> Vec<(&'static str, Vec<u8>)> {
    let paths = nodes.files("node-b");
    let list = revocation_list(&nodes.path().join("pki"), &[]);
    let read = |path: &Path| fs::read(path).unwrap();
    vec![
        ("cert.pem", read(&paths.cert)),
        ("key.pem", read(&paths.key)),
        ("ca.pem", read(&paths.ca)),
        ("crl.pem", list.into_bytes()),
    ]
}

fn replace_files(place: &Path, _: u32, files: &[(&str, Vec<u8>)]) -> PathBuf {
    for (name, content) in files {
        fs::write(place.join("new"), content).unwrap();
        fs::rename(place.join("new"), place.join(name)).unwrap();
    }
    place.to_owned()
}

fn turn_folder(place: &Path, version: u32, files: &[(&str, Vec<u8>)]) -> PathBuf {
    write(&place.join(version.to_string()), files);
    turn(Path::new(&version.to_string()), &place.join("now"));
    let _ = fs::remove_dir_all(place.join((version - 1).to_string()));
    place.join("now")
}

fn turn_last_link(place: &Path, version: u32, files: &[(&str, Vec<u8>)]) -> PathBuf {
    let versions = place.join("store/versions");
    fs::create_dir_all(&versions).unwrap();
    turn_folder(&versions, version, files);
    turn(&place.join("store/current"), &place.join("tls"));
    turn(Path::new("versions/now"), &place.join("store/current"));
    place.join("tls")
}

fn turn_files(place: &Path, version: u32, files: &[(&str, Vec<u8>)]) -> PathBuf {
    let (live, archive) = (place.join("live"), place.join("archive"));
    fs::create_dir_all(&live).unwrap();
    write(&archive.join(version.to_string()), files);
    for (name, _) in files {
        turn(&Path::new("../archive").join(version.to_string()).join(name), &live.join(name));
    }
    let _ = fs::remove_dir_all(archive.join((version - 1).to_string()));
    live
}

fn mount(place: &Path, version: u32, files: &[(&str, Vec<u8>)]) -> PathBuf {
    let mounted =
        if version == 1 { Mounted::create(place.join("mounted")) } else { Mounted::at(place.join("mounted")) };
    mounted.write(files);
    mounted.path().to_owned()
}

fn write(folder: &Path, files: &[(&str, Vec<u8>)]) {
    fs::create_dir_all(folder).unwrap();
    files.iter().for_each(|(name, content)| fs::write(folder.join(name), content).unwrap());
}

/// Makes a link, or has it lead elsewhere from one moment to the next.
fn turn(to: &Path, link: &Path) {
    let new = link.with_extension("new");
    symlink(to, &new).unwrap();
    fs::rename(new, link).unwrap();
}
