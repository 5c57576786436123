//! Reduces a text to what mail, print and password managers leave unchanged: its letters and digits, in their order.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use zeroize::Zeroizing;

use process::small_file;

/// The characters of a text that Base64 has. Those of markup and of escapes are left out.
pub(super) struct Letters(Zeroizing<String>);

/// A character that a format has escaped, or markup that stands for none.
struct Escape {
    length: usize,
    meant: Option<u8>,
}

impl Letters {
    pub fn of(content: &[u8]) -> Letters {
        let text = small_file::as_utf8(content);
        let mut letters = Zeroizing::new(String::with_capacity(text.len()));
        let mut rest = &text[..];
        while let Some(&first) = rest.first() {
            let escape = Escape::at(rest).unwrap_or(Escape { length: 1, meant: Some(first) });
            letters.extend(escape.meant.filter(is_letter).map(char::from));
            rest = &rest[escape.length..];
        }
        Letters(letters)
    }

    /// Whether the text has the letters of some words, in upper or lower case.
    pub fn has(&self, words: &str) -> bool {
        self.after(words).next().is_some()
    }

    /// The letters that follow each place with these words.
    pub fn after(&self, words: &str) -> impl Iterator<Item = &str> {
        let wanted: Vec<u8> = words.bytes().filter(is_letter).collect();
        let length = wanted.len();
        let windows = self.0.as_bytes().windows(length).enumerate();
        let found = windows.filter(move |(_, window)| window.eq_ignore_ascii_case(&wanted));
        found.map(move |(position, _)| &self.0[position + length..])
    }

    /// The values of this length that follow the name of a field in Base64. Other words end as that name does, so most are wrong.
    pub fn values(&self, field: &str, length_bytes: usize) -> Vec<Zeroizing<Vec<u8>>> {
        let length = (8 * length_bytes).div_ceil(6);
        self.after(field).filter_map(|rest| decode(rest.get(..length)?)).take(VALUES_MAX).collect()
    }
}

impl Escape {
    /// The escape with which a text begins: of quoted-printable mail, of HTML, of JSON or of RTF.
    fn at(text: &[u8]) -> Option<Escape> {
        let markup = |length| Some(Escape { length, meant: None });
        match text {
            [b'=', digits @ ..] => Some(Escape { length: 3, meant: Some(number(digits.get(..2)?, 16)?) }),
            [b'<', b'/' | b'a'..=b'z' | b'A'..=b'Z', ..] => markup(length_up_to(text, b'>', TAG_BYTES_MAX)?),
            [b'&', ..] => Escape::of_entity(&text[..length_up_to(text, b';', ENTITY_BYTES_MAX)?]),
            [b'\\', b'u', b'0', b'0', digits @ ..] => Some(Escape { length: 6, meant: number(digits.get(..2)?, 16) }),
            [b'\\', b'p', b'a', b'r', ..] => markup(4),
            [b'\\', b'l', b'i', b'n', b'e', ..] => markup(5),
            [b'\\', b'n' | b'r' | b't', ..] => markup(2),
            _ => None,
        }
    }

    fn of_entity(entity: &[u8]) -> Option<Escape> {
        let meant = match entity {
            [b'&', b'#', b'x' | b'X', digits @ .., b';'] => number(digits, 16),
            [b'&', b'#', digits @ .., b';'] => number(digits, 10),
            [b'&', name @ .., b';'] if name.iter().all(u8::is_ascii_alphabetic) => None,
            _ => return None,
        };
        Some(Escape { length: entity.len(), meant })
    }
}

/// Decodes Base64 that has lost its padding.
pub(super) fn decode(letters: &str) -> Option<Zeroizing<Vec<u8>>> {
    STANDARD_NO_PAD.decode(letters).ok().map(Zeroizing::new)
}

fn is_letter(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/')
}

fn number(digits: &[u8], radix: u32) -> Option<u8> {
    u8::from_str_radix(str::from_utf8(digits).ok()?, radix).ok()
}

/// The length of a text up to and with the first `last` byte, if that comes soon.
fn length_up_to(text: &[u8], last: u8, length_max: usize) -> Option<usize> {
    Some(text.iter().take(length_max).position(|&byte| byte == last)? + 1)
}

const TAG_BYTES_MAX: usize = 400;
const ENTITY_BYTES_MAX: usize = 10;
/// Each value of one field is tried with each of two others, so a large file that is no key must not have many.
const VALUES_MAX: usize = 32;
