//! Orders in versions 2 to 4, where each order has a frame of its own, and most answers, too.
//!
//! These frames never change, and there will be no more of them: orders of later versions have none.

use super::NewLength;
use super::body::Body;
use super::header::{FrameHeader, FrameKind};
use super::opening::{Answer, append_proof, decode_has_proof};
use super::order::{FreeSpace, Order, OrderFrame, Report, SUPERBLOCK_BYTES_MAX};
use super::{ProtocolVersion, WireError, view};
use model::{Checkpoint, View, ViewNumber};
use replication::message::Examination;
use replication::presence::Presence;

/// The newest version that has these frames.
pub(super) const LAST: ProtocolVersion = ProtocolVersion::V4;

/// Appends the frame of an order. `body` must already contain the magic and the versions.
///
/// Fails with [`WireError::UnknownOrder`] for an order that these versions do not have.
pub(super) fn encode_order(frame: &OrderFrame, mut body: Vec<u8>, out: &mut Vec<u8>) -> Result<(), WireError> {
    let OrderFrame { volume, view, proof, order } = frame;
    let kind = match order {
        Order::Create { superblock, view } => {
            frame.check(FrameKind::Create)?;
            append_proof(&mut body, proof, &(superblock.len() as u32).to_le_bytes());
            body.extend_from_slice(superblock);
            // Replicas of these versions refuse a view with fields that they do not know.
            let view = View { upkeep: Default::default(), ..View::clone(view) };
            body.extend_from_slice(&view::encode(FrameKind::Create, &view)?);
            FrameKind::Create
        }
        Order::Delete => {
            append_proof(&mut body, proof, volume.as_bytes());
            FrameKind::Delete
        }
        Order::Lengthen(NewLength { size_bytes, .. }) => {
            append_proof(&mut body, proof, &[&volume.as_bytes()[..], &size_bytes.to_le_bytes()].concat());
            FrameKind::Lengthen
        }
        Order::Describe | Order::Examine | Order::Measure => {
            body.extend_from_slice(volume.as_bytes());
            match order {
                Order::Describe => FrameKind::Describe,
                Order::Examine => FrameKind::Examine,
                _ => FrameKind::Measure,
            }
        }
        _ => return Err(WireError::UnknownOrder),
    };
    FrameHeader { view: *view, ..FrameHeader::of(kind) }.append(&body, out)
}

/// Decodes the rest of an order, after the magic and the versions.
pub(super) fn decode_order(kind: FrameKind, view: ViewNumber, body: &mut Body<'_>) -> Result<OrderFrame, WireError> {
    if kind == FrameKind::Create {
        return decode_create(view, body);
    }
    let has_proof = match kind {
        FrameKind::Delete | FrameKind::Lengthen => decode_has_proof(kind, body.array::<4>()?)?,
        _ => false,
    };
    let volume = body.uuid()?;
    let order = match kind {
        FrameKind::Describe => Order::Describe,
        FrameKind::Examine => Order::Examine,
        FrameKind::Measure => Order::Measure,
        FrameKind::Lengthen => Order::Lengthen(NewLength::of(body.u64()?)),
        _ => Order::Delete,
    };
    let proof = if has_proof { Some(body.array()?) } else { None };
    Ok(OrderFrame { volume, view, proof, order })
}

fn decode_create(number: ViewNumber, body: &mut Body<'_>) -> Result<OrderFrame, WireError> {
    let has_proof = decode_has_proof(FrameKind::Create, body.array::<4>()?)?;
    let superblock_bytes = body.u32()? as usize;
    let proof = if has_proof { Some(body.array()?) } else { None };
    let superblock = body.bytes(superblock_bytes)?.to_vec();
    let view = view::decode(FrameKind::Create, body.remainder())?;
    let frame = OrderFrame { volume: view.volume, view: number, proof, order: Order::Create { superblock, view } };
    frame.check(FrameKind::Create)?;
    Ok(frame)
}

/// Appends the frame of a report. `body` must already contain the version.
///
/// Fails with [`WireError::UnknownOrder`] for a report that these versions do not have.
pub(super) fn encode_report(report: &Report, mut body: Vec<u8>, out: &mut Vec<u8>) -> Result<(), WireError> {
    if let Report::Created(welcome) = report {
        return Answer::encode_welcome(welcome, LAST, body, out);
    }
    let kind = match report {
        Report::Done => FrameKind::Obeyed,
        Report::Described { superblock } => {
            body.extend_from_slice(superblock);
            FrameKind::Description
        }
        Report::Measured(FreeSpace { free_bytes, copy_bytes, .. }) => {
            body.extend_from_slice(&free_bytes.to_le_bytes());
            body.extend_from_slice(&copy_bytes.to_le_bytes());
            FrameKind::Measured
        }
        Report::Examined { examination, presence } => {
            let Examination { view, checkpoint, noted_s, open_regions, .. } = examination;
            let Presence { attachment, silent_ms, guest_is_running } = presence;
            body.extend_from_slice(&checkpoint.0.to_le_bytes());
            body.extend_from_slice(&noted_s.to_le_bytes());
            body.extend_from_slice(&open_regions.to_le_bytes());
            body.extend_from_slice(attachment.unwrap_or_default().as_bytes());
            body.extend_from_slice(&silent_ms.to_le_bytes());
            body.extend_from_slice(&u32::from(*guest_is_running).to_le_bytes());
            body.extend_from_slice(&view::encode(FrameKind::Examined, view)?);
            FrameKind::Examined
        }
        // Only later orders have other reports.
        _ => return Err(WireError::UnknownOrder),
    };
    FrameHeader::of(kind).append(&body, out)
}

/// Reads the rest of a report, after the version.
pub(super) fn decode_report(kind: FrameKind, body: &mut Body<'_>) -> Result<Report, WireError> {
    Ok(match kind {
        FrameKind::Description => Report::Described { superblock: body.remainder().to_vec() },
        FrameKind::Measured => {
            Report::Measured(FreeSpace { free_bytes: body.u64()?, copy_bytes: body.u64()?, ..FreeSpace::default() })
        }
        FrameKind::Examined => {
            let checkpoint = Checkpoint(body.u64()?);
            let noted_s = body.u64()?;
            let open_regions = body.u32()?;
            let presence = decode_presence(body)?;
            let view = view::decode(kind, body.remainder())?;
            let examination =
                Examination { view, checkpoint, noted_s, open_regions, intact: None, merged_for_bytes: None };
            Report::Examined { examination, presence }
        }
        _ => Report::Done,
    })
}

fn decode_presence(body: &mut Body<'_>) -> Result<Presence, WireError> {
    let attachment = Some(body.uuid()?).filter(|attachment| !attachment.is_nil());
    let silent_ms = body.u32()?;
    let guest_is_running = body.u32()?;
    match guest_is_running {
        0 | 1 => Ok(Presence { attachment, silent_ms, guest_is_running: guest_is_running == 1 }),
        _ => Err(WireError::Field { kind: FrameKind::Examined, field: "presence" }),
    }
}

pub(super) const CREATE_BODY_BYTES_MAX: u32 = 1024 + SUPERBLOCK_BYTES_MAX as u32 + view::VIEW_BYTES_MAX;
/// The longest body of the other orders. It is more than they need, so that the versions in a later release's opening
/// can still be read.
pub(super) const OTHER_BODY_BYTES_MAX: u32 = 1024;
pub(super) const MEASURED_BODY_BYTES: u32 = 2 + 8 + 8;
pub(super) const EXAMINED_BODY_BYTES_MIN: u32 = 2 + 8 + 8 + 4 + 24 + 1;
pub(super) const EXAMINED_BODY_BYTES_MAX: u32 = EXAMINED_BODY_BYTES_MIN - 1 + view::VIEW_BYTES_MAX;
pub(super) const DESCRIPTION_BODY_BYTES_MIN: u32 = 2 + 1;
pub(super) const DESCRIPTION_BODY_BYTES_MAX: u32 = 2 + SUPERBLOCK_BYTES_MAX as u32;
