//! A view as the content of a file or an etcd key: JSON with a [`checksum`].

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::RecordDamage;
use disk_format::checksum;
use disk_format::features::Features;
use model::View;

/// The format version this code reads and writes.
pub const FORMAT: u32 = 1;

/// The longest record that is read. One with eight copies and 64 writers has about 25,000 bytes.
pub const RECORD_BYTES_MAX: usize = 64 * 1024;

/// Renders a view as the content of a file or a key.
pub fn render(view: &View) -> Vec<u8> {
    checksum::render(&Record { format: FORMAT, view })
}

/// Parses the view of a volume. Fails if any byte has changed, if the view belongs to another volume, or if a newer
/// sealblk has written it.
///
/// A view that the first release has written has no size: see [`View::sized`].
pub fn parse(content: &[u8], volume: Uuid) -> Result<View, RecordDamage> {
    checksum::verify(content)?;
    let version: Version = serde_json::from_slice(content).map_err(|_| RecordDamage::NotAView)?;
    if version.format != FORMAT {
        return Err(RecordDamage::UnknownFormat { found: version.format });
    }
    let Stored::<Features> { view: features } = serde_json::from_slice(content).map_err(|_| RecordDamage::NotAView)?;
    features.check()?;
    let Stored::<View> { view } = serde_json::from_slice(content).map_err(|_| RecordDamage::NotAView)?;
    if view.volume != volume {
        return Err(RecordDamage::OtherVolume { found: view.volume });
    }
    if view.check_stored().is_ok() { Ok(view) } else { Err(RecordDamage::Impossible) }
}

#[derive(Serialize)]
struct Record<'a> {
    format: u32,
    view: &'a View,
}

#[derive(Deserialize)]
struct Version {
    format: u32,
}

#[derive(Deserialize)]
struct Stored<T> {
    view: T,
}

#[cfg(test)]
mod tests {
    use super::super::tests::first_view;
    use super::*;
    use disk_format::checksum::ChecksumError;
    use model::ViewNumber;

    const VOLUME: Uuid = Uuid::from_bytes([7; 16]);

    #[test]
    fn the_bytes_of_a_record_are_pinned() {
        let view = first_view(VOLUME);
        let content = render(&view);
        let text = std::str::from_utf8(&content).unwrap();
        let expected = r#"{
  "format": 1,
  "view": {
    "volume": "07070707-0707-0707-0707-070707070707",
    "number": 1,
    "writer": null,
    "members": [
      {
        "node": "node-1",
        "address": "node-1.example:7000",
        "state": {
          "in-sync": "01010101-0101-0101-0101-010101010101"
        }
      },
      {
        "node": "node-2",
        "address": "node-2.example:7000",
        "state": "behind"
      }
    ],
    "failure_mode": "soft",
    "size_bytes": 1073741824,
    "lease_ms": 5000
  },
"#;
        assert!(text.starts_with(expected), "{text}");
        assert_eq!(parse(&content, VOLUME), Ok(view));
    }

    #[test]
    fn the_example_in_the_docs_is_valid() {
        let page = include_str!("../../../../docs/format.md");
        let (_, example) =
            page.split_once("## A view in a folder").and_then(|(_, rest)| rest.split_once("```json\n")).unwrap();
        let (example, _) = example.split_once("```").unwrap();
        let volume = "788e60bc-ef61-4c2f-925f-05d5393f7bf8".parse().unwrap();
        assert_eq!(parse(example.as_bytes(), volume).unwrap().number, ViewNumber(12));
    }

    #[test]
    fn a_changed_or_truncated_record_is_refused() {
        let good = render(&first_view(VOLUME));
        for position in 0..good.len() {
            for pattern in [0x01, 0x20, 0x80, 0xff] {
                let mut bad = good.clone();
                bad[position] ^= pattern;
                assert!(matches!(parse(&bad, VOLUME), Err(RecordDamage::Checksum(_))), "byte {position}");
            }
            let cut = parse(&good[..position], VOLUME);
            assert_eq!(cut, Err(RecordDamage::Checksum(ChecksumError::Absent)), "{position} bytes");
        }
    }

    #[test]
    fn wrong_values_are_refused_despite_a_right_checksum() {
        let view = first_view(VOLUME);
        assert_eq!(parse(&render(&view), Uuid::nil()), Err(RecordDamage::OtherVolume { found: VOLUME }));
        let zero = View { number: ViewNumber(0), ..view.clone() };
        assert_eq!(parse(&render(&zero), VOLUME), Err(RecordDamage::Impossible));
        let newer = checksum::render(&Record { format: 2, view: &view });
        assert_eq!(parse(&newer, VOLUME), Err(RecordDamage::UnknownFormat { found: 2 }));
    }

    #[test]
    fn members_of_a_newer_version_are_ignored_unless_they_are_features() {
        let view = first_view(VOLUME);
        let with = |member: &str, value: serde_json::Value| {
            let mut extended = serde_json::to_value(&view).unwrap();
            extended[member] = value.clone();
            extended["members"][0][member] = value;
            let record = format!("{{\n  \"format\": 1,\n  \"view\": {extended},\n");
            parse(&checksum::append(record.into_bytes()), VOLUME)
        };
        assert_eq!(with("more", 1.into()), Ok(view.clone()));
        let error = with("features", vec!["stripes"].into()).unwrap_err();
        assert!(error.is_of_newer_version(), "{error}");
    }
}
