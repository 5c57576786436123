//! The purpose for which a writer has claimed a volume.
//!
//! The kind is encoded in the writer's attachment id, which views and their histories already contain. So every store
//! of views keeps it, and processes of earlier releases pass it on unchanged.

use uuid::{Builder, Uuid};

/// The purpose of a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimKind {
    /// `sealblk serve`, on which a virtual machine may depend. All claims of releases up to 0.6 count as this kind.
    Service,
    /// A command that ends by itself and may change the disk's content, such as an import.
    Command,
    /// A short operation that leaves the guest's data unchanged, such as taking a snapshot. Afterwards its process
    /// hands the volume back to the previous writer.
    Loan,
    /// A loan to upkeep, which may last for hours. Every other claim takes the volume from a repair at once.
    Repair,
}

impl ClaimKind {
    /// The kind of the claim with this attachment id.
    pub fn of(attachment: Uuid) -> ClaimKind {
        let is_marked = attachment.get_version_num() == CUSTOM_VERSION;
        match attachment.as_bytes().first_chunk() {
            Some(COMMAND_MARK) if is_marked => ClaimKind::Command,
            Some(LOAN_MARK) if is_marked => ClaimKind::Loan,
            Some(REPAIR_MARK) if is_marked => ClaimKind::Repair,
            _ => ClaimKind::Service,
        }
    }

    /// Whether the claim only borrows the volume, and leaves the guest's data unchanged.
    pub fn is_borrowed(self) -> bool {
        matches!(self, ClaimKind::Loan | ClaimKind::Repair)
    }

    /// Turns a random UUID into the attachment id of a claim of this kind.
    pub fn attachment(self, random: Uuid) -> Uuid {
        let mark = match self {
            ClaimKind::Service => return random,
            ClaimKind::Command => COMMAND_MARK,
            ClaimKind::Loan => LOAN_MARK,
            ClaimKind::Repair => REPAIR_MARK,
        };
        let mut bytes = random.into_bytes();
        bytes[..mark.len()].copy_from_slice(mark);
        Builder::from_custom_bytes(bytes).into_uuid()
    }
}

/// The version of UUIDs whose layout the application defines (RFC 9562, section 5.8). Random ones have version 4.
const CUSTOM_VERSION: usize = 8;
const COMMAND_MARK: &[u8; 4] = b"cmnd";
const LOAN_MARK: &[u8; 4] = b"loan";
const REPAIR_MARK: &[u8; 4] = b"mend";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attachment_ids_have_a_stable_mark() {
        let random = Uuid::parse_str("6c6f616e-62b4-4f5e-9d55-3f2a9f2b8c11").unwrap();
        for (kind, text) in [
            (ClaimKind::Service, "6c6f616e-62b4-4f5e-9d55-3f2a9f2b8c11"),
            (ClaimKind::Command, "636d6e64-62b4-8f5e-9d55-3f2a9f2b8c11"),
            (ClaimKind::Loan, "6c6f616e-62b4-8f5e-9d55-3f2a9f2b8c11"),
            (ClaimKind::Repair, "6d656e64-62b4-8f5e-9d55-3f2a9f2b8c11"),
        ] {
            let attachment = kind.attachment(random);
            assert_eq!(attachment.to_string(), text);
            assert_eq!(ClaimKind::of(attachment), kind);
        }
    }
}
