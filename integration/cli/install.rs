//! `cargo install --git URL` finds one package with a program, and so needs no name.

use std::path::Path;
use std::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Cargo looks for packages in all folders but hidden ones.
#[test]
fn one_package_that_cargo_install_finds_has_a_program() {
    let hidden = ["-name", ".?*", "-prune", "-o", "-name", "target", "-prune", "-o", "-name", "Cargo.toml", "-print"];
    let manifests = output(Command::new("find").arg(".").args(hidden).current_dir(ROOT));
    let with_program = manifests.lines().filter(|manifest| {
        let manifest = Path::new(ROOT).join(manifest);
        let folder = manifest.parent().expect("a directory");
        let text = std::fs::read_to_string(&manifest).expect("a manifest");
        text.contains("[[bin]]") || folder.join("src/main.rs").exists() || folder.join("src/bin").exists()
    });
    assert_eq!(with_program.collect::<Vec<_>>(), ["./Cargo.toml"]);
}

fn output(command: &mut Command) -> String {
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}
