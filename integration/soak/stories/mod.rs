//! Written stories. Each has shown a fault, and has to end without a person.

use std::time::Duration;

use crate::outcome::Counts;
use crate::story::Story;
use crate::trial::assert_holds;

mod tier_long {
    use super::*;

    #[test]
    fn guest_keeps_disk_that_gets_copies() {
        play(include_str!("guest_keeps_disk_that_gets_copies.story"));
    }

    #[test]
    fn guest_outlasts_two_ends_of_serve() {
        play(include_str!("guest_outlasts_two_ends_of_serve.story"));
    }

    #[test]
    fn guest_outlasts_rekey_during_restart() {
        play(include_str!("guest_outlasts_rekey_during_restart.story"));
    }

    #[test]
    fn saved_guest_goes_on_after_healing() {
        play(include_str!("saved_guest_goes_on_after_healing.story"));
    }

    #[test]
    fn saved_guest_goes_on_after_revert() {
        play(include_str!("saved_guest_goes_on_after_revert.story"));
    }

    #[test]
    fn clone_goes_on_beside_hung_drive_of_parent() {
        play(include_str!("clone_goes_on_beside_hung_drive_of_parent.story"));
    }

    #[test]
    fn clone_is_filled_beside_an_idle_service() {
        play(include_str!("clone_is_filled_beside_an_idle_service.story"));
    }

    #[test]
    fn serve_starts_beside_damaged_own_view() {
        play(include_str!("serve_starts_beside_damaged_own_view.story"));
    }

    #[test]
    fn good_copy_stays_beside_dead_own_copy() {
        play(include_str!("good_copy_stays_beside_dead_own_copy.story"));
    }

    #[test]
    fn good_copy_stays_beside_dead_remote_copy() {
        play(include_str!("good_copy_stays_beside_dead_remote_copy.story"));
    }

    #[test]
    fn new_services_outlast_a_power_cut() {
        play(include_str!("new_services_outlast_a_power_cut.story"));
    }

    #[test]
    fn removed_disk_stays_away_after_a_power_cut() {
        play(include_str!("removed_disk_stays_away_after_a_power_cut.story"));
    }

    #[test]
    fn group_outlasts_kills_and_a_power_cut() {
        play(include_str!("group_outlasts_kills_and_a_power_cut.story"));
    }

    #[test]
    fn name_of_a_removed_restore_is_free() {
        play(include_str!("name_of_a_removed_restore_is_free.story"));
    }

    #[test]
    fn old_copies_bring_a_disk_back() {
        play(include_str!("old_copies_bring_a_disk_back.story"));
    }

    #[test]
    fn disks_of_each_kind_change_their_drives() {
        play(include_str!("disks_of_each_kind_change_their_drives.story"));
    }

    #[test]
    fn copies_leave_a_drive_that_cannot_read() {
        play(include_str!("copies_leave_a_drive_that_cannot_read.story"));
    }

    #[test]
    fn one_drive_and_the_typed_key_bring_all_back_but_the_erased_disk() {
        play(include_str!("one_drive_and_the_typed_key_bring_all_back.story"));
    }

    #[test]
    fn prune_keeps_the_last_group() {
        play(include_str!("prune_keeps_the_last_group.story"));
    }

    #[test]
    fn site_outlasts_damage_in_etcd() {
        play(include_str!("site_outlasts_damage_in_etcd.story"));
    }

    #[test]
    fn node_without_keys_forges_records_in_vain() {
        play(include_str!("node_without_keys_forges_records.story"));
    }
}

fn play(text: &str) {
    let mut counts = Counts::default();
    assert_holds(&Story::parse(text), Duration::MAX, &mut counts);
    assert!(counts.pasted_remedies.is_empty(), "a person was needed:\n{counts}");
}
