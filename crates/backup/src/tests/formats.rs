//! Names, places and the choice of backups to keep.

use std::collections::BTreeSet;

use super::NOW_S;
use crate::{BackupId, Retention, TargetPlace};

#[test]
fn id_has_one_spelling() {
    let id = BackupId::new(NOW_S, 0xab).unwrap();
    assert_eq!(id.to_string(), "20261224T020000Z-000000ab");
    assert_eq!("20261224T020000Z-000000ab".parse(), Ok(id));
    for other in ["20261224T020000Z-ab", "20261224T020000Z-000000AB", "19691224T020000Z-000000ab", "", "../x"] {
        assert!(other.parse::<BackupId>().is_err(), "{other}");
    }
}

#[test]
fn target_is_a_directory_or_a_bucket() {
    let shown = |text: &str| text.parse::<TargetPlace>().map(|place| place.to_string());
    assert_eq!(shown("s3://bucket/a/b/").unwrap(), "s3://bucket/a/b");
    assert_eq!(shown("s3://bucket/").unwrap(), "s3://bucket");
    assert_eq!("my backups".parse(), Ok(TargetPlace::Directory("my backups".into())));
    for wrong in ["", "s3://", "s3://user:secret@bucket", "s3://bucket/../a", "gs://bucket"] {
        assert!(shown(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn retention_keeps_the_newest_of_each_day_week_and_month() {
    // Two backups a day for 60 days, until Thursday, 24 December.
    let backups: BTreeSet<BackupId> = (0..120).map(|half| BackupId::new(NOW_S - half * 43_200, 0).unwrap()).collect();
    let kept = |retention: Retention| -> Vec<String> {
        retention.kept(&backups).iter().map(|id| id.begun().strftime("%m-%d %H").to_string()).collect()
    };
    let none = Retention::default();
    assert_eq!(kept(none), ["12-24 02"]);
    assert_eq!(kept(Retention { last: 3, ..none }), ["12-23 02", "12-23 14", "12-24 02"]);
    assert_eq!(kept(Retention { daily: 2, weekly: 3, ..none }), ["12-13 14", "12-20 14", "12-23 14", "12-24 02"]);
    assert_eq!(kept(Retention { monthly: 9, ..none }), ["10-31 14", "11-30 14", "12-24 02"]);
}
