//! Reasons for which a replica refuses a connection.

use std::fmt;

use super::WireError;
use super::body::Body;
use super::header::{FrameHeader, FrameKind};
use model::ViewNumber;

/// The most bytes of the text of a refusal.
pub const REFUSAL_TEXT_BYTES_MAX: usize = 1024;

/// The answer to an opening that the replica does not accept. The connection ends with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpeningRefusal {
    code: RefusalCode,
    view: ViewNumber,
    text: String,
}

impl OpeningRefusal {
    /// Creates a refusal with a message for people, which is cut to one line of at most [`REFUSAL_TEXT_BYTES_MAX`]
    /// bytes.
    pub fn new(code: RefusalCode, text: &str) -> OpeningRefusal {
        let mut text = text.replace(char::is_control, " ");
        while text.len() > REFUSAL_TEXT_BYTES_MAX {
            text.pop();
        }
        OpeningRefusal { code, view: ViewNumber::NONE, text }
    }

    /// The refusal by a copy that has accepted the higher `view`. The text is as for [`new`](Self::new).
    pub fn superseded(view: ViewNumber, text: &str) -> OpeningRefusal {
        OpeningRefusal { view, ..OpeningRefusal::new(RefusalCode::Superseded, text) }
    }

    /// The reason, for programs.
    pub fn code(&self) -> RefusalCode {
        self.code
    }

    /// The higher view that the copy has accepted, if that is the reason.
    pub fn accepted(&self) -> Option<ViewNumber> {
        if self.view == ViewNumber::NONE { None } else { Some(self.view) }
    }

    /// The reason, for people; it may be empty.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Appends the frame. Fails for an invalid view number.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        let mut body = Vec::with_capacity(2 + self.text.len());
        body.extend_from_slice(&(self.code as u16).to_le_bytes());
        body.extend_from_slice(self.text.as_bytes());
        FrameHeader { view: self.view, ..FrameHeader::of(FrameKind::Refused) }.append(&body, out)
    }

    pub(super) fn decode(view: ViewNumber, mut body: Body<'_>) -> Result<OpeningRefusal, WireError> {
        let code = RefusalCode::try_from(body.u16()?)?;
        if view != ViewNumber::NONE && code != RefusalCode::Superseded {
            return Err(WireError::NotZero { kind: FrameKind::Refused, field: "view" });
        }
        match str::from_utf8(body.remainder()) {
            Ok(text) if !text.contains(char::is_control) => Ok(OpeningRefusal { code, view, text: text.to_owned() }),
            _ => Err(WireError::Field { kind: FrameKind::Refused, field: "text" }),
        }
    }
}

impl fmt::Display for OpeningRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.text.is_empty() { self.code.fmt(f) } else { write!(f, "{}: {}", self.code, self.text) }
    }
}

/// The reason of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u16)]
pub enum RefusalCode {
    /// The peers have no version of the protocol in common. This code is the same in all versions.
    Version = 1,
    /// The replica has no copy of the volume.
    NoSuchVolume = 2,
    /// The proof is missing or wrong, or the node may not write the volume.
    NotPermitted = 3,
    /// The copy has accepted a higher view.
    Superseded = 4,
    /// Another process holds the copy.
    InUse = 5,
    /// The copy is damaged.
    Damaged = 6,
    /// The copy to be made exists.
    Exists = 7,
    /// The replica is busy: try again later.
    Busy = 8,
    /// The opening is malformed.
    Malformed = 9,
    /// The replica has failed; see its log.
    Internal = 10,
    /// The copy knows the view with this number as another writer's.
    OtherWriter = 11,
    /// The replica does not know the order, as it is older. Versions 2 to 4 say `Malformed`.
    UnknownOrder = 12,
}

impl TryFrom<u16> for RefusalCode {
    type Error = WireError;

    fn try_from(code: u16) -> Result<Self, WireError> {
        Ok(match code {
            1 => Self::Version,
            2 => Self::NoSuchVolume,
            3 => Self::NotPermitted,
            4 => Self::Superseded,
            5 => Self::InUse,
            6 => Self::Damaged,
            7 => Self::Exists,
            8 => Self::Busy,
            9 => Self::Malformed,
            10 => Self::Internal,
            11 => Self::OtherWriter,
            12 => Self::UnknownOrder,
            code => return Err(WireError::UnknownRefusal { code }),
        })
    }
}

impl fmt::Display for RefusalCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Version => "its version of the protocol is too different",
            Self::NoSuchVolume => "no copy of this volume",
            Self::NotPermitted => "not permitted to write this volume",
            Self::Superseded => "another writer has taken over",
            Self::InUse => "the copy is in use by another process",
            Self::Damaged => "the copy is damaged or unavailable",
            Self::Exists => "there is a copy of this volume already",
            Self::Busy => "too busy, try again later",
            Self::Malformed => "it does not understand the request",
            Self::Internal => "it failed",
            Self::OtherWriter => "another writer has taken over with the same view",
            Self::UnknownOrder => "it does not know the order",
        })
    }
}

pub(super) const REFUSED_BODY_BYTES_MIN: u32 = 2;
pub(super) const REFUSED_BODY_BYTES_MAX: u32 = 2 + REFUSAL_TEXT_BYTES_MAX as u32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_text_becomes_one_short_line() {
        let refusal = OpeningRefusal::new(RefusalCode::Damaged, "volume.json\nis\tgone\u{85}");
        assert_eq!(refusal.text(), "volume.json is gone ");
        let refusal = OpeningRefusal::new(RefusalCode::Damaged, &"€".repeat(REFUSAL_TEXT_BYTES_MAX));
        assert_eq!(refusal.text(), "€".repeat(341));
        assert_eq!(OpeningRefusal::new(RefusalCode::Busy, "").to_string(), "too busy, try again later");
    }

    #[test]
    fn refusal_codes_decode_to_themselves() {
        let known: Vec<_> = (0..=u16::MAX).filter_map(|code| Some((code, RefusalCode::try_from(code).ok()?))).collect();
        assert_eq!(known.len(), 12);
        for (number, code) in known {
            assert_eq!(code as u16, number);
        }
    }
}
