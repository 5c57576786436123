//! The list of a node's copies, as its replica reports it.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// One page of the list of a node's copies, in the order of their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryPage {
    /// Bytes that the file system with the copies has left.
    pub free_bytes: u64,
    pub copies: Vec<ListedCopy>,
    /// True if more copies follow the last one of this page.
    pub more: bool,
}

/// One copy on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedCopy {
    pub volume: Uuid,
    /// Bytes that the copy takes on its disk.
    pub bytes: u64,
    /// When the copy was made, in seconds since 1970.
    pub made_s: u64,
    /// True if a writer is connected to the copy, or a process of its node has it open.
    #[serde(rename = "used")]
    pub is_in_use: bool,
    /// True if the copy's files are missing or damaged, so that no writer can open it.
    #[serde(rename = "damaged")]
    pub is_damaged: bool,
}

/// The most copies in a page. An entry has at most 140 bytes.
pub const PAGE_COPIES_MAX: usize = 1500;
