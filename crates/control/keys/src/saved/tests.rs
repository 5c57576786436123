use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::*;
use crate::generate::{disk_key_manifest, new_volume_key};

const ORIGIN: &str = "Saved on 2026-12-24, for the site of node-a, node-b.";

fn id_in(content: &[u8]) -> Result<KeyId, KeyError> {
    find(Path::new("saved"), content).map(|saved| KeyId::of(&saved.key))
}

fn folded(text: &str, width: usize, line_end: &str) -> String {
    let pieces = text.lines().flat_map(|line| line.as_bytes().chunks(width));
    pieces.map(|piece| str::from_utf8(piece).unwrap().to_owned() + line_end).collect()
}

/// A text as it comes back from mail, print and password managers.
fn kept_forms(text: &str) -> Vec<Vec<u8>> {
    let html = text.replace(' ', "&nbsp;").replace('+', "&#43;").replace('/', "&#x2F;").replace('\n', "<br />\n");
    let texts = [
        text.to_owned(),
        format!("Hello,\n\nthe key: see <https://example.com> & keep it.\n\n{text}\n-- \nIT\n"),
        text.lines().map(|line| format!("> > {line}\r\n")).collect(),
        folded(text, 72, "\n"),
        folded(text, 40, "\n> "),
        text.replace('=', "=3D").lines().map(|line| format!("{line}=20\n")).collect(),
        text.replace("  ", "\u{a0}\u{a0}"),
        text.replace('\n', " "),
        text.replace('\n', "\\par\n"),
        format!("<div style=\"font: mono\">{html}</div>"),
        serde_json::json!({"name": "sealblk", "notes": text}).to_string().replace('+', "\\u002B"),
        format!("name,notes\nsealblk,\"{text}\"\n"),
        format!("{text}{text}"),
    ];
    let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    texts.into_iter().map(String::into_bytes).chain([utf16]).collect()
}

#[test]
fn each_form_of_the_key_is_found_as_people_keep_it() {
    for key in [new_wrapping_key().unwrap(), new_volume_key().unwrap()] {
        let without_heading = manifest_of(&key, &KeyRequest::default()).unwrap();
        let files = [for_person(&key, ORIGIN).unwrap(), for_host(&key).unwrap(), without_heading, short_form::of(&key)];
        for form in files.iter().flat_map(|file| kept_forms(file)) {
            assert_eq!(id_in(&form).unwrap(), KeyId::of(&key), "{}", form.escape_ascii());
        }
    }
}

#[test]
fn file_for_a_person_is_a_manifest_as_earlier_releases_read_it() {
    let key = new_wrapping_key().unwrap();
    let file = for_person(&key, ORIGIN).unwrap();
    assert_eq!(crate::parse(Path::new("saved"), file.as_bytes()).unwrap().bytes(), key.bytes());
}

#[test]
fn short_form_has_the_documented_format() {
    // Computed in Python, as `docs/format.md` describes it.
    let form = "SEALBLK1 QQQSY QCYQ5 RQWZQ FPG9S CRGWP UGPZY SNZS2 3V9CC RYDPK 8QARC 0SCHU 8Y2";
    let key = find(Path::new("saved"), form.as_bytes()).unwrap().key;
    assert_eq!(
        STANDARD.encode(key.bytes()),
        "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh9brdRsXXkGgOXAaJZAnWwRkgt6P4Rujdy5iCZKa93W1A=="
    );
    assert_eq!(*short_form::of(&key), form);
}

#[test]
fn typed_form_may_confuse_characters_that_look_alike_and_no_others() {
    let key = new_wrapping_key().unwrap();
    let form = short_form::of(&key);
    let (beginning, groups) = form.split_once(' ').unwrap();
    let sloppy = format!("{beginning}-{}", groups.replace('0', "O").replace('L', "1").replace(' ', "-")).to_lowercase();
    assert_eq!(id_in(sloppy.as_bytes()).unwrap(), KeyId::of(&key));
    for position in (beginning.len()..form.len()).filter(|&position| form.as_bytes()[position] != b' ') {
        let mut mistyped = form.as_bytes().to_vec();
        mistyped[position] = if mistyped[position] == b'Q' { b'P' } else { b'Q' };
        assert!(matches!(id_in(&mistyped), Err(KeyError::Mistyped { .. })));
        mistyped.remove(position);
        assert!(matches!(id_in(&mistyped), Err(KeyError::Mistyped { .. })));
    }
}

#[test]
fn file_that_is_cut_short_is_never_another_key() {
    let key = new_wrapping_key().unwrap();
    let without_heading = manifest_of(&key, &KeyRequest::default()).unwrap();
    for file in [for_person(&key, ORIGIN).unwrap(), for_host(&key).unwrap(), without_heading] {
        for length in 0..file.len() {
            if let Ok(found) = id_in(&file.as_bytes()[..length]) {
                assert_eq!(found, KeyId::of(&key), "{length}");
            }
        }
    }
}

#[test]
fn raw_key_is_taken_and_that_of_a_disk_or_one_of_two_is_not() {
    let key = new_volume_key().unwrap();
    assert_eq!(id_in(key.bytes()).unwrap(), KeyId::of(&key));
    assert!(id_in(format!("{:064x}", 7).as_bytes()).is_ok());
    assert!(id_in(format!("Dear Ann, {:054x}", 7).as_bytes()).is_err());
    assert_eq!(id_in(short_form::of(&key).replacen('1', "l", 1).as_bytes()).unwrap(), KeyId::of(&key));
    assert!(matches!(id_in(disk_key_manifest(&key).unwrap().as_bytes()), Err(KeyError::OfDisk { .. })));
    let both = format!("{}{}", *for_host(&key).unwrap(), *short_form::of(&new_wrapping_key().unwrap()));
    assert!(matches!(id_in(both.as_bytes()), Err(KeyError::SeveralKeys { found: 2, .. })));
}

#[test]
fn armor_of_age_is_found_as_people_keep_it() {
    let bytes = Vec::from_iter(0..=250);
    let lines = folded(&STANDARD.encode(&bytes), 64, "\n");
    let armored = format!("-----BEGIN AGE ENCRYPTED FILE-----\n{lines}-----END AGE ENCRYPTED FILE-----\n");
    for form in kept_forms(&armored) {
        assert_eq!(find_encrypted(&form).unwrap(), bytes, "{}", form.escape_ascii());
    }
    assert!(find_encrypted(lines.as_bytes()).is_none());
}
