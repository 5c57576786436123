//! `sealblk volume rename` for volumes with copies.

use support::clones::{assert_reads, golden};
use support::nodes::fail;

use super::{ask, start, stop};

mod tier_system {
    use super::*;

    #[test]
    fn volume_with_copies_is_renamed_whether_it_is_served_or_not() {
        let (mut nodes, parent) = start();
        let clone = parent.clone_on(&nodes, "vm", &[0, 2]);
        parent.run(&nodes, "rename", " golden");
        clone.run(&nodes, "rename", " mail");
        assert_eq!(parent.view(&nodes)["name"], "golden");
        assert_eq!(clone.view(&nodes)["name"], "mail");
        assert!(parent.run(&nodes, "snapshots", "").contains("mail, filled to 0 %"));
        assert!(fail(&mut clone.command(&nodes, "rename", " a/b")).contains("a disk's name has"));
        // Node 0 has a copy of both volumes.
        let said = fail(&mut nodes.with_view(0, &format!("rename {} golden --key file:{}", clone.id, clone.key)));
        assert!(said.contains(&format!("volume {} has the name golden", parent.id)), "{said}");

        let (writer, mut guest) = clone.serve(&mut nodes, 2, &[]);
        assert_reads(&mut guest, &golden());
        assert!(fail(&mut clone.command(&nodes, "rename", " web")).contains("in use"));
        ask(&nodes, &writer, "rename", &["web"]);
        assert_eq!(clone.view(&nodes)["name"], "web");
        assert_reads(&mut guest, &golden());
        stop(writer, guest);
    }
}
