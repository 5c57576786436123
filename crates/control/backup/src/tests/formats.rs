//! Names, places and the choice of backups to keep.

use super::NOW_S;
use crate::retention::Quota;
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
    let kept = |rules: &str| -> Vec<String> {
        let mut quota = Quota::new(rules.parse().unwrap());
        let times = (0..120).map(|half| NOW_S - half * 43_200).filter(|&time_s| quota.admit(time_s));
        times.map(|time_s| BackupId::new(time_s, 0).unwrap().to_string()[4..11].to_owned()).collect()
    };
    assert_eq!(kept("last=3"), ["1224T02", "1223T14", "1223T02"]);
    assert_eq!(kept("daily=2,weekly=3"), ["1224T02", "1223T14", "1220T14", "1213T14"]);
    assert_eq!(kept("monthly=all"), ["1224T02", "1130T14", "1031T14"]);
    assert_eq!(kept("all").len(), 120);
}

#[test]
fn rules_that_keep_nothing_or_name_a_period_twice_are_a_mistake() {
    let check = |rules: &str| rules.parse::<Retention>().unwrap().check();
    assert!(check("last=0").is_err() && check("daily=0,weekly=0").is_err() && check("daily=7,daily=1").is_err());
    assert!(check("last=0,daily=7").is_ok() && check("all").is_ok());
}
