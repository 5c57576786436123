//! A long line of clones, each on another node than its parent.

use support::clones::{Lineage, generations_read_right, rounds};
use support::guest::Guest;
use support::networked::{Nodes, Writer};

use super::{DISKLESS, Disk, ask, count_copies, origin, start, stop};

/// Nodes, and their youngest clone.
struct Family {
    writer: Option<Writer>,
    nodes: Nodes,
    youngest: Disk,
}

impl Lineage for Family {
    fn add_generation(&mut self, generation: usize) {
        let clone = self.youngest.clone_on(&self.nodes, &format!("vm-{generation}"), &[generation % 5]);
        self.youngest.run(&self.nodes, "delete", " --yes");
        self.youngest = clone;
    }

    fn start_guest(&mut self) -> Guest {
        let (writer, guest) = self.youngest.serve(&mut self.nodes, DISKLESS, &[]);
        self.writer = Some(writer);
        guest
    }

    fn is_filled(&self) -> bool {
        origin(&self.nodes, self.writer.as_ref().unwrap()).is_null()
    }

    fn snapshot_and_stop(&mut self, guest: Guest) {
        let writer = self.writer.take().unwrap();
        ask(&self.nodes, &writer, "snapshot", &["v1"]);
        stop(writer, guest);
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn ten_generations_read_right_with_each_parent_deleted() {
        let (nodes, youngest) = start();
        let mut family = Family { writer: None, nodes, youngest };
        generations_read_right(&mut family, rounds(10));
        family.youngest.run(&family.nodes, "delete", " --yes");
        assert_eq!(count_copies(&family.nodes), 0);
    }
}
