//! A long line of clones in folders.

use support::clones::{Lineage, generations_read_right};
use support::guest::Guest;
use support::serving::Serving;

use super::Host;

/// A host, and its youngest clone.
struct Family {
    host: Host,
    youngest: String,
    is_filled: bool,
    serving: Option<Serving>,
}

impl Lineage for Family {
    fn add_generation(&mut self, generation: usize) {
        let clone = format!("vm-{generation}");
        let said = self.host.clone(&self.youngest, &clone);
        self.is_filled = said.contains("it is filled\n");
        self.host.delete(&self.youngest);
        self.youngest = clone;
    }

    fn start_guest(&mut self) -> Guest {
        let (serving, guest) = self.host.serve(&self.youngest, &[]);
        self.serving = Some(serving);
        guest
    }

    fn is_filled(&self) -> bool {
        self.is_filled
    }

    fn snapshot_and_stop(&mut self, guest: Guest) {
        self.host.run(&self.youngest, &format!("snapshot {} v1", self.youngest));
        drop(guest);
        self.serving.take().unwrap().terminate();
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn twenty_generations_read_right_with_each_parent_deleted() {
        let host = Host::with_golden(512);
        let mut family = Family { host, youngest: "golden".to_owned(), is_filled: false, serving: None };
        generations_read_right(&mut family, 20);
        assert_eq!(family.host.volumes().len(), 3);
        family.host.delete(&family.youngest);
        assert_eq!(family.host.volumes(), [""; 0]);
    }
}
