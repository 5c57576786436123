//! A volume in a folder on NFS. User-mode Linux is the host: a kernel that runs as a process, with an NFS server of its own. Needs
//! root.

use std::process::Command;

use support::paths::sealblk_program;

mod tier_system {
    use super::*;

    #[test]
    fn volume_on_nfs_is_used_by_one_host_at_a_time() {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/single_host/serve/nfs.sh");
        let mut linux = Command::new("timeout");
        linux.args(["300", "linux.uml", "mem=512M", "root=none", "rootfstype=hostfs", "rootflags=/", "ro", "quiet"]);
        // The kernel passes names that it does not know to its first process.
        linux
            .args(["con=null", "con0=null,fd:1"])
            .arg(format!("init={script}"))
            .arg(format!("SEALBLK={}", sealblk_program()));
        let output = linux.output().expect("user-mode Linux");
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(said.contains("exit status 0"), "{said}\n{}", String::from_utf8_lossy(&output.stderr));
    }
}
