//! Gives libvirt orders. The hook must not, as libvirt would wait for it.

use std::io::{self, Write};
use std::process::Stdio;

use uuid::Uuid;

use process::program;

/// Why libvirt has not carried an order out.
#[derive(Debug, thiserror::Error)]
pub enum VirshError {
    #[error("cannot run virsh: {0}")]
    NotRun(#[from] io::Error),
    #[error("{said}")]
    Refused { said: String },
}

pub fn define(xml: &str) -> Result<(), VirshError> {
    run(&["define", "/dev/stdin"], xml)
}

pub fn autostart(vm: Uuid) -> Result<(), VirshError> {
    run(&["autostart", &vm.to_string()], "")
}

pub fn remove_saved_state(vm: Uuid) -> Result<(), VirshError> {
    run(&["managedsave-remove", &vm.to_string()], "")
}

pub fn start(vm: Uuid) -> Result<(), VirshError> {
    run(&["start", &vm.to_string()], "")
}

fn run(arguments: &[&str], input: &str) -> Result<(), VirshError> {
    let mut virsh = program::command("virsh");
    virsh.args(["--quiet", "--connect", "qemu:///system"]).args(arguments);
    let mut child = virsh.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    // A virsh that has ended early says why.
    let _ = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(VirshError::Refused { said: said.split_whitespace().collect::<Vec<_>>().join(" ") })
}
