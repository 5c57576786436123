//! Views in frames: the same JSON as in the view's store.

use super::WireError;
use super::header::FrameKind;
use model::{Evidence, View};

/// The most bytes of a view.
pub const VIEW_BYTES_MAX: u32 = 64 * 1024;

/// Encodes a view as JSON. Fails for an invalid view, which [`decode`] would refuse.
pub(super) fn encode(kind: FrameKind, view: &View) -> Result<Vec<u8>, WireError> {
    view.check().map_err(|source| WireError::View { kind, source })?;
    // A replica has no use for the evidence, and one of 0.2 or older refuses a view with unknown fields.
    let mut sent = view.clone();
    sent.history.evidence = Evidence::default();
    serde_json::to_vec(&sent).map_err(|source| WireError::ViewSyntax { kind, source })
}

/// Decodes a view from JSON, and validates it.
pub(super) fn decode(kind: FrameKind, bytes: &[u8]) -> Result<Box<View>, WireError> {
    let view: View = serde_json::from_slice(bytes).map_err(|source| WireError::ViewSyntax { kind, source })?;
    view.check().map_err(|source| WireError::View { kind, source })?;
    Ok(Box::new(view))
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use model::{
        FailureMode, Incarnation, LEASE_MS_MAX, Layer, MEMBERS_MAX, Member, MemberState, Origin, SNAPSHOTS_MAX,
        Snapshot, ViewNumber, WriterId,
    };

    /// The size limit of a body must not refuse a valid view.
    #[test]
    fn largest_view_fits_in_frame() {
        let label = "a".repeat(63);
        let name = |index: usize| format!("{label}.{label}.{label}.{}{index:02}", "a".repeat(59));
        let member = |index: usize| Member {
            node: name(index).parse().unwrap(),
            // A quote takes two bytes in JSON.
            address: format!("{}:65535", "\"".repeat(253)),
            zone: Some("z".repeat(63).parse().unwrap()),
            state: MemberState::InSync(Incarnation(Uuid::max())),
        };
        let snapshot = |index: u64| Snapshot {
            layer: Layer(ViewNumber::MAX.0 - 64 + index),
            name: format!("{index:063}").parse().unwrap(),
            taken_s: u64::MAX,
            size_bytes: i64::MAX as u64 / 512 * 512,
            committed: Some(model::Checkpoint(u64::MAX)),
        };
        let replacement = model::Replacement {
            old: member(0).node,
            new: member(1).node,
            is_planned: false,
            uncompared: Some(u64::MAX),
        };
        let mut lost = model::LostRanges::default();
        for index in 0..model::LOST_RANGES_MAX as u64 {
            lost.add(model::LostRange { layer: Layer(u64::MAX - index), offset: u64::MAX / 2, len: u64::MAX / 2 });
        }
        let absent = (0..MEMBERS_MAX).map(|index| member(index).node).collect();
        let mut accepted = model::AcceptedBlocks { accepted_s: u64::MAX, absent, ..Default::default() };
        for index in 0..1000 {
            accepted.add(index << 52..(index << 52) + (1 << 50));
        }
        let view = View {
            signature: model::ViewSignature(Some("f".repeat(128).into())),
            volume: Uuid::max(),
            name: Some("n".repeat(63).parse().unwrap()),
            number: ViewNumber::MAX,
            history: Default::default(),
            writer: Some(WriterId { node: name(0).parse().unwrap(), attachment: Uuid::max() }),
            members: (0..MEMBERS_MAX).map(member).collect(),
            failure_mode: FailureMode::AlwaysOn,
            size_bytes: i64::MAX as u64 / 512 * 512,
            lease_ms: LEASE_MS_MAX,
            snapshots: (1..=SNAPSHOTS_MAX as u64).map(snapshot).collect(),
            origin: Some(Box::new(Origin { wrapped: "\"".repeat(1400), ..Origin::example(512) })),
            is_kept: true,
            upkeep: model::Upkeep {
                replacements: vec![replacement; MEMBERS_MAX / 2],
                lender: Some(WriterId { node: name(0).parse().unwrap(), attachment: Uuid::max() }),
                last_server: Some(name(0).parse().unwrap()),
                scrub: Some(model::ScrubRecord { ended_s: u64::MAX, position: u64::MAX, wrong_bytes: u64::MAX }),
                scrub_due_s: Some(u64::MAX),
                sums: Some(false),
                class: "c".repeat(63).parse().unwrap(),
                renewal: Some(model::RenewalCheck {
                    node: member(0).node,
                    uncompared: Some(u64::MAX),
                    time_s: u64::MAX,
                }),
                lost,
                accepted,
                damage: (0..MEMBERS_MAX).map(|index| model::CopyDamage::new(member(index).node)).collect(),
            },
        };
        let bytes = encode(FrameKind::Accept, &view).unwrap();
        assert!(bytes.len() < VIEW_BYTES_MAX as usize * 3 / 4, "{}", bytes.len());
        assert_eq!(*decode(FrameKind::Accept, &bytes).unwrap(), view);
    }
}
