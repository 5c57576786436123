use std::fs;

use super::*;

const ALL: &str =
    "view: etcd:https://a:1\ntls-cert: /c\ntls-key: /k\ntls-ca: /a\netcd-ca: /a\netcd-cert: /c\netcd-key: /k\n";

/// Fills `given` from a file with these defaults. Errors and paths name its folder HERE.
fn filled(given: VolumeOptions, defaults: &str) -> Result<VolumeOptions, String> {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("defaults.yaml");
    fs::write(&file, defaults).unwrap();
    let options = VolumeOptions { defaults: Some(file), ..given }.with_defaults();
    options.map_err(|error| error.to_string().replace(folder.path().to_str().unwrap(), "HERE"))
}

fn certificate(cert: &str, key: &str, ca: &str) -> Option<TlsPaths> {
    Some(TlsPaths { cert: cert.into(), key: key.into(), ca: ca.into(), crl: None })
}

#[test]
fn defaults_fill_what_is_left_out() {
    let options = filled(VolumeOptions::default(), ALL).unwrap();
    assert_eq!(options.view, Some("etcd:https://a:1".parse().unwrap()));
    assert_eq!(options.tls, certificate("/c", "/k", "/a"));
    assert_eq!(options.etcd.files(), ["/a", "/c", "/k"].map(PathBuf::from));
}

#[test]
fn options_that_belong_together_come_from_one_place() {
    let etcd = EtcdOptions { ca: Some("w".into()), ..EtcdOptions::default() };
    let given = VolumeOptions { tls: certificate("x", "y", "z"), etcd: etcd.clone(), ..VolumeOptions::default() };
    let options = filled(given, &format!("{ALL}tls-crl: /r\n")).unwrap();
    assert_eq!(options.view, Some("etcd:https://a:1".parse().unwrap()));
    assert_eq!(options.tls, certificate("x", "y", "z"));
    assert_eq!(options.etcd, etcd);
}

#[test]
fn defaults_for_etcd_are_not_filled_for_another_store() {
    for view in ["file:v", "kubernetes:a/b"] {
        let given = VolumeOptions { view: Some(view.parse().unwrap()), ..VolumeOptions::default() };
        let options = filled(given, ALL).unwrap();
        assert_eq!(options.view, Some(view.parse().unwrap()));
        assert_eq!(options.tls, certificate("/c", "/k", "/a"));
        assert_eq!(options.etcd, EtcdOptions::default());
    }
}

#[test]
fn complete_options_work_with_wrong_defaults() {
    let view = Some("file:v".parse().unwrap());
    let given = VolumeOptions { view, tls: certificate("x", "y", "z"), ..VolumeOptions::default() };
    assert!(filled(given, "nonsense").is_ok());
}

#[test]
fn paths_of_defaults_are_relative_to_their_file() {
    let defaults = "view: file:views\ntls-cert: tls/c\ntls-key: tls/k\ntls-ca: /a\n";
    let options = filled(VolumeOptions::default(), defaults).unwrap();
    let folder = options.defaults.as_ref().unwrap().parent().unwrap();
    assert_eq!(options.view, Some(ViewPlace::Folder(folder.join("views"))));
    let tls = options.tls.as_ref().unwrap();
    assert_eq!(tls.cert, folder.join("tls/c"));
    assert_eq!(tls.key, folder.join("tls/k"));
    assert_eq!(tls.ca, Path::new("/a"));
}

#[test]
fn mistakes_in_defaults_name_file_and_line() {
    for (defaults, expected) in [
        ("view: file:v\nkey: file:k\n", "HERE/defaults.yaml, line 2: 'key' has no default: there are view, tls-cert"),
        ("view: views\n", "HERE/defaults.yaml, line 1: write file:DIR"),
        ("view: kubernetes:a/b\n", "HERE/defaults.yaml, line 1: that is the view of one volume"),
        ("tls-cert: c\n", "HERE/defaults.yaml: give all of tls-cert, tls-key, tls-ca, or none"),
    ] {
        let error = filled(VolumeOptions::default(), defaults).err().unwrap();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn cluster_options_without_effect_are_found() {
    let unused = |view: Option<&str>, is_cluster_volume| {
        let access = Access { kubeconfig: Some("f".into()), context: Some("c".to_owned()) };
        let cluster = ClusterOptions { access, timeout: Some(Cluster::PATIENCE) };
        let view = view.map(|view| view.parse().unwrap());
        VolumeOptions { cluster, view, ..VolumeOptions::default() }.unused(is_cluster_volume).unwrap()
    };
    assert!(VolumeOptions::default().unused(false).unwrap().is_empty());
    assert!(unused(None, true).is_empty());
    assert!(unused(Some("kubernetes:a/b"), false).is_empty());
    assert_eq!(unused(Some("etcd:https://a:1"), false), ["--kubeconfig", "--context"]);
    assert_eq!(unused(Some("file:v"), false), ["--kubeconfig", "--context", "--key-timeout"]);
    assert_eq!(unused(None, false).len(), 3);
}
