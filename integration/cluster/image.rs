//! `make image` with a real registry, and the image's name in the manifests and the chart.
//!
//! It runs in a copy of the repository's scripts, with a cargo that builds nothing: `echo` stands in for the program for
//! amd64, and the C library, which can be run, for that for arm64. Needs root.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output};

use support::cluster::binary;
use support::nodes::free_ports;
use support::process::Process;
use tempfile::TempDir;

#[test]
fn make_image_pushes_both_architectures_and_the_manifests_name_it() {
    let checkout = Checkout::new();
    let (_registry, host) = checkout.start_registry();
    let name = format!("{host}/team/sealblk");
    let image = format!("{name}:{VERSION}");

    let printed = checkout.run(&format!("make image IMAGE={name} TLS_VERIFY=false"));
    assert!(printed.contains(&image) && printed.contains("kubectl apply -k deploy\n"), "{printed}");
    assert_eq!(checkout.architectures(&host, VERSION), "amd64\narm64\n");
    let files = |platform: &str| {
        let from = format!("buildah from --quiet --tls-verify=false --pull-always --arch {platform} docker://{image}");
        checkout.run(&format!("buildah mount $({from})")).trim().to_owned()
    };
    assert_eq!(checkout.run(&format!("chroot {} /usr/bin/sealblk runs", files("amd64"))), "runs\n");
    let arm64 = files("arm64");
    checkout.run(&format!("grep --quiet 'BEGIN CERTIFICATE' {arm64}/etc/ssl/certs/ca-certificates.crt"));
    checkout.run(&format!("cmp {arm64}/usr/bin/sealblk /usr/aarch64-linux-gnu/lib/libc.so.6"));
    checkout.run(&format!("cmp {arm64}/lib/ld-linux-aarch64.so.1 /usr/aarch64-linux-gnu/lib/ld-linux-aarch64.so.1"));
    checkout.assert_image(&image);

    // To YAML, this tag could be a number.
    checkout.run(&format!("make image IMAGE={name}:1.10 PLATFORMS=linux/arm64 TLS_VERIFY=false"));
    assert_eq!(checkout.architectures(&host, "1.10"), "arm64\n");
    checkout.assert_image(&format!("{name}:1.10"));
}

#[test]
fn image_of_another_architecture_has_the_libraries_of_that_one() {
    let checkout = Checkout::new();
    // Like a program, this needs the C library.
    checkout.run("deploy/image/build /usr/aarch64-linux-gnu/lib/libm.so.6 localhost/math");
    let files =
        checkout.run("cd $(buildah mount $(buildah from --pull-never localhost/math)) && find lib -type f | sort");
    assert_eq!(files, "lib/aarch64-linux-gnu/libc.so.6\n");
}

#[test]
fn make_image_refuses_before_it_builds() {
    let checkout = Checkout::new();
    let (registry, host) = checkout.start_registry();
    let refuses = |arguments: &str, reason: &str| {
        let output = checkout.try_run(&format!("make image {arguments}"));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(reason), "{arguments}: {error}");
        assert!(!checkout.folder.path().join("target").exists(), "{arguments}: cargo has run");
    };
    refuses(&format!("IMAGE={host}/sealblk"), "TLS_VERIFY=false");
    checkout.script("bin/rustup", "exit 1");
    refuses(&format!("IMAGE={host}/sealblk TLS_VERIFY=false"), "leave arm64 out of PLATFORMS");
    registry.kill();
    refuses(&format!("IMAGE={host}/sealblk"), "cannot reach the registry");

    // These do not even get to the packages, and so to no registry.
    checkout.script(".ci/install-packages", "exit 1");
    refuses("", "make image IMAGE=");
    refuses("IMAGE=team/sealblk", "names no registry");
    refuses(&format!("IMAGE=https://{host}/sealblk"), "is no name for the image");
    refuses(&format!("IMAGE={host}/sealblk PLATFORMS=riscv64"), "'riscv64' is no platform");
    refuses(&format!("IMAGE={host}/sealblk PLATFORMS="), "PLATFORMS is empty");

    // People's own `sed` and overlays look for this name, so nobody may commit another.
    checkout.assert_image(&format!("sealblk:{VERSION}"));
}

/// What `make image` needs of the repository, in a folder that also has buildah's images and the registry's.
struct Checkout {
    folder: TempDir,
}

impl Checkout {
    fn new() -> Checkout {
        let checkout = Checkout { folder: TempDir::new().expect("a directory") };
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
        checkout.run(&format!("mkdir .ci bin && cp --archive '{root}'/{{Cargo.toml,LICENSE,Makefile,deploy}} ."));
        checkout.script(".ci/install-packages", "exit 0");
        checkout.script("bin/cargo", CARGO);
        checkout.script("bin/rustc", RUSTC);
        checkout.script("bin/rustup", "[ \"$*\" = 'target add aarch64-unknown-linux-gnu' ]");
        let path = checkout.folder.path().display();
        let storage = format!("[storage]\ndriver = 'vfs'\ngraphroot = '{path}/images'\nrunroot = '{path}/run'\n");
        fs::write(checkout.folder.path().join("storage.conf"), storage).expect("buildah's settings");
        checkout
    }

    /// Returns its process and its address.
    fn start_registry(&self) -> (Process, String) {
        let folder = self.folder.path();
        let host = format!("127.0.0.1:{}", free_ports(1)[0]);
        let settings =
            format!("{{version: 0.1, http: {{addr: '{host}'}}, storage: {{filesystem: {{rootdirectory: pushed}}}}}}");
        fs::write(folder.join("registry.yaml"), settings).expect("its settings");
        let mut command = Command::new("docker-registry");
        let mut registry =
            Process::start("registry", folder, command.args(["serve", "registry.yaml"]).current_dir(folder));
        registry.await_that("listens", |_| TcpStream::connect(&host).is_ok());
        (registry, host)
    }

    /// Those of the list that the registry has under a tag, each on a line.
    fn architectures(&self, host: &str, tag: &str) -> String {
        self.run(&format!(
            "curl --fail --silent --noproxy '*' --header 'Accept: application/vnd.oci.image.index.v1+json' \
             http://{host}/v2/team/sealblk/manifests/{tag} | jq --raw-output '.manifests[].platform.architecture'"
        ))
    }

    /// All that can be installed has this image, and no other one of sealblk.
    fn assert_image(&self, image: &str) {
        let kubectl = binary("kubectl");
        let manifests = ["deploy", "deploy/replicas", "deploy/cert-manager/node-a", "deploy/tools", "deploy/backup"];
        let manifests = manifests.map(|folder| format!("'{}' kustomize {folder}", kubectl.display()));
        let values = "tar --extract --to-stdout --file $(deploy/chart/build .) sealblk/values.yaml".to_owned();
        for command in manifests.into_iter().chain([values]) {
            let images = self.run(&format!("{command} | sed -n 's/^[ -]*image: //p' | grep sealblk | sort --unique"));
            assert_eq!(images.trim(), image, "{command}");
        }
    }

    fn script(&self, name: &str, commands: &str) {
        let path = self.folder.path().join(name);
        fs::write(&path, format!("#!/bin/bash\n{commands}\n")).expect("a script");
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("its mode");
    }

    /// What commands that succeed have printed.
    fn run(&self, commands: &str) -> String {
        let output = self.try_run(commands);
        assert!(output.status.success(), "{commands}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    fn try_run(&self, commands: &str) -> Output {
        let folder = self.folder.path();
        let mut command = Command::new("bash");
        // Without the variables of the `make` that runs the tests.
        command.args(["-euo", "pipefail", "-c", commands]).current_dir(folder).env_clear();
        command.env("PATH", format!("{}/bin:/usr/sbin:/usr/bin:/sbin:/bin", folder.display()));
        command.env("HOME", folder).env("CONTAINERS_STORAGE_CONF", folder.join("storage.conf"));
        command.output().expect("running bash")
    }
}

const VERSION: &str = env!("CARGO_PKG_VERSION");
const CARGO: &str = r#"
case "$*, $CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER" in
"build --profile dist, ") install -D /bin/echo "$CARGO_TARGET_DIR/dist/sealblk" ;;
"build --profile dist --target aarch64-unknown-linux-gnu, aarch64-linux-gnu-gcc")
    install -D /usr/aarch64-linux-gnu/lib/libc.so.6 "$CARGO_TARGET_DIR/aarch64-unknown-linux-gnu/dist/sealblk" ;;
*) exit 1 ;;
esac"#;
/// It has no standard library for arm64.
const RUSTC: &str = r#"[ "$1" = --version ] && echo 'host: x86_64-unknown-linux-gnu' || echo /nowhere"#;
