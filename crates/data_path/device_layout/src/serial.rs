//! The serial number of a device.

/// The 20 bytes that GET_ID returns: ASCII, padded with zeros (§5.2.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Serial([u8; Serial::BYTES]);

/// A text that cannot be a serial.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a serial number: use 1 to 20 printable ASCII characters")]
pub struct SerialError(String);

impl Serial {
    /// The length of the field.
    pub const BYTES: usize = 20;

    pub fn bytes(&self) -> &[u8; Self::BYTES] {
        &self.0
    }
}

impl std::str::FromStr for Serial {
    type Err = SerialError;

    fn from_str(text: &str) -> Result<Self, SerialError> {
        let printable = text.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ');
        if text.is_empty() || text.len() > Self::BYTES || !printable {
            return Err(SerialError(text.to_owned()));
        }
        let mut bytes = [0; Self::BYTES];
        bytes[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Self(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serials_are_padded_and_checked() {
        let serial: Serial = "disk 7".parse().unwrap();
        assert_eq!(serial.bytes(), b"disk 7\0\0\0\0\0\0\0\0\0\0\0\0\0\0");
        assert!("x".repeat(20).parse::<Serial>().is_ok());
        for bad in ["", &"x".repeat(21), "ü", "a\n"] {
            assert!(bad.parse::<Serial>().is_err(), "{bad:?}");
        }
    }
}
