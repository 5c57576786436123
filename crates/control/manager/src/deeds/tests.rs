use std::sync::{Arc, Mutex};

use super::on_drive::{self, Copies};
use super::*;
use crypto::xts::XtsKey;
use model::{Member, MemberState};
use view_store::ViewStoreError;
use view_store::dump::Dump;
use view_store::site::{AllViews, RecordKind, SiteRecord, SiteStore};

/// A site with one volume `payroll`, and one drive that has a copy of it.
struct Scene {
    etcd: Etcd,
    on_drive: Dump,
    view: View,
    signer: WriterKey,
}

#[derive(Clone, Default)]
struct Etcd(Arc<Mutex<Dump>>);

impl SiteStore for Etcd {
    fn views(&mut self) -> Result<AllViews, ViewStoreError> {
        self.0.lock().unwrap().views()
    }

    fn list(&mut self, kind: RecordKind) -> Result<Vec<SiteRecord>, ViewStoreError> {
        self.0.lock().unwrap().list(kind)
    }

    fn get(&mut self, kind: RecordKind, name: &str) -> Result<Option<Vec<u8>>, ViewStoreError> {
        self.0.lock().unwrap().get(kind, name)
    }

    fn put(&mut self, kind: RecordKind, name: &str, content: &[u8]) -> Result<(), ViewStoreError> {
        self.0.lock().unwrap().put(kind, name, content)
    }

    fn remove(&mut self, kind: RecordKind, name: &str) -> Result<(), ViewStoreError> {
        self.0.lock().unwrap().remove(kind, name)
    }
}

impl Copies for PublicKey {
    fn has(&self, _: Uuid) -> bool {
        true
    }

    fn public_key(&self, _: Uuid) -> Option<PublicKey> {
        Some(*self)
    }
}

fn key(seed: u8) -> XtsKey {
    let bytes: [u8; 64] = std::array::from_fn(|index| seed + index as u8);
    XtsKey::from_bytes(&bytes).unwrap()
}

pub(super) fn signer(seed: u8, volume: Uuid) -> WriterKey {
    WriterKey::derive(&key(seed), volume).unwrap()
}

fn name(text: &str) -> DiskName {
    text.parse().unwrap()
}

impl Scene {
    fn new() -> Scene {
        let in_sync = MemberState::InSync(model::Incarnation(Uuid::nil()));
        let view = View { name: Some(name("payroll")), ..View::example([Member::example("a", in_sync)]) };
        let mut scene =
            Scene { etcd: Etcd::default(), on_drive: Dump::default(), signer: signer(0, view.volume), view };
        begin_signing(&mut scene.etcd).unwrap();
        scene.etcd.0.lock().unwrap().set_view(&scene.view);
        scene.store_key("first");
        scene.round();
        scene
    }

    fn registry(&self) -> Registry {
        Registry::with(Box::new(self.etcd.clone()), self.on_drive.clone()).unwrap().unwrap()
    }

    fn store_key(&mut self, record: &str) {
        self.registry().sign_key_record(&self.view, &self.signer, record.as_bytes()).unwrap();
        self.put(RecordKind::Key, record);
    }

    fn put(&mut self, kind: RecordKind, content: &str) {
        self.etcd.put(kind, &self.view.volume.to_string(), content.as_bytes()).unwrap();
    }

    /// The drive gets a new dump.
    fn round(&mut self) {
        let mut dump = self.etcd.0.lock().unwrap().clone();
        on_drive::keep(&mut dump, &self.on_drive, &self.signer.public());
        self.on_drive = dump;
    }

    fn kept(&self, kind: RecordKind) -> Option<&str> {
        self.on_drive.record(kind, &self.view.volume.to_string())
    }

    fn allows(&self, text: &str) -> bool {
        self.registry().check_name(&self.view, None, &name(text)).is_ok()
    }
}

#[test]
fn deed_keeps_the_members_of_a_first_view() {
    let scene = Scene::new();
    let witnesses = scene.registry().witnesses(scene.view.volume).unwrap().unwrap();
    assert_eq!(Vec::from_iter(witnesses.members().map(|member| member.node.to_string())), ["a"]);
}

#[test]
fn earlier_name_stays_refused_whatever_etcd_has() {
    let mut scene = Scene::new();
    let replayed = scene.kept(RecordKind::Deed).unwrap().to_owned();
    scene.registry().sign_name(&scene.view, &scene.signer, &name("archive")).unwrap();
    scene.round();
    let statement = Statement { number: u64::MAX, name: Some(name("payroll")), ..Statement::default() };
    let forged = Deed::sign(scene.view.volume, statement.clone(), &signer(1, scene.view.volume)).text;
    let of_other_volume = Deed::sign(Uuid::max(), statement, &scene.signer).text;

    for record in [replayed, forged, of_other_volume, String::new()] {
        scene.etcd = Etcd::default();
        scene.put(RecordKind::Deed, &record);
        for _ in 0..2 {
            assert!(scene.allows("archive") && !scene.allows("payroll"), "{record}");
            scene.round();
        }
    }
}

#[test]
fn only_the_name_of_a_disk_on_this_host_is_signed_unasked() {
    let mut scene = Scene::new();
    scene.view.name = Some(name("tenant"));
    for disk in [None, Some("payroll")] {
        scene.registry().confirm(&scene.view, &scene.signer, disk).unwrap();
        assert!(scene.allows("payroll") && !scene.allows("tenant"));
    }
    scene.registry().confirm(&scene.view, &scene.signer, Some("tenant")).unwrap();
    assert!(scene.allows("tenant"));
}

#[test]
fn deleted_volume_does_not_get_its_name_back_by_a_view() {
    let scene = Scene::new();
    let deleted = scene.view.deleted(scene.view.number);
    scene.registry().sign_deletion(&scene.view, &scene.signer, deleted.number).unwrap();
    assert!(scene.allows("payroll"), "the deletion may have been interrupted");
    scene.registry().confirm(&deleted, &scene.signer, None).unwrap();
    let revived = View { number: deleted.number.next(), ..scene.view.clone() };
    scene.registry().confirm(&revived, &scene.signer, None).unwrap();
    assert!(!scene.allows("payroll"));
}

#[test]
fn deletion_that_has_failed_is_taken_back() {
    let scene = Scene::new();
    let claimed = View { number: scene.view.number.next(), ..scene.view.clone() };
    scene.registry().sign_deletion(&scene.view, &scene.signer, claimed.number).unwrap();
    let is_allowed = |view| {
        scene.registry().confirm(view, &scene.signer, Some("payroll")).unwrap();
        scene.registry().statement(scene.view.volume, None).unwrap().unwrap().deleted_in.is_some()
    };
    assert!(is_allowed(&scene.view));
    assert!(!is_allowed(&claimed));
}

#[test]
fn drive_keeps_the_signed_key_through_any_number_of_changes() {
    let mut scene = Scene::new();
    for forged in 0..20 {
        scene.put(RecordKind::Key, &forged.to_string());
        scene.put(RecordKind::SpareKey, "forged");
        scene.round();
        assert_eq!(scene.kept(RecordKind::SpareKey), Some("first"));
    }
    scene.store_key("never on a drive");
    scene.put(RecordKind::Key, "forged");
    scene.round();
    assert_eq!(scene.kept(RecordKind::SpareKey), Some("first"));
    scene.store_key("rotated");
    scene.round();
    assert_eq!(scene.kept(RecordKind::SpareKey), None);
}

#[test]
fn drive_forgets_the_key_only_for_a_signed_deletion() {
    let mut scene = Scene::new();
    let deleted = scene.view.deleted(scene.view.number);
    scene.etcd.0.lock().unwrap().set_view(&deleted);
    scene.etcd.remove(RecordKind::Key, &deleted.volume.to_string()).unwrap();
    scene.round();
    assert_eq!(scene.kept(RecordKind::SpareKey), Some("first"));
    scene.registry().sign_deletion(&deleted, &scene.signer, deleted.number).unwrap();
    scene.round();
    assert_eq!(scene.kept(RecordKind::SpareKey), None);
}

#[test]
fn drive_keeps_a_key_whose_deed_it_has_never_seen() {
    let mut scene = Scene::new();
    let volume = scene.view.volume.to_string();
    scene.on_drive.remove_record(RecordKind::Deed, &volume);
    scene.etcd.0.lock().unwrap().set_view(&scene.view.deleted(scene.view.number));
    for kind in [RecordKind::Key, RecordKind::Deed] {
        scene.etcd.remove(kind, &volume).unwrap();
    }
    scene.round();
    assert_eq!(scene.kept(RecordKind::Key), Some("first"));
}

#[test]
fn first_deed_has_only_a_deletion_that_is_signed_or_from_before() {
    for is_from_before in [false, true] {
        let mut scene = Scene::new();
        let kept = View { is_kept: true, ..scene.view.clone() };
        scene.on_drive = Dump::default();
        scene.etcd = Etcd::default();
        scene.etcd.0.lock().unwrap().set_view(if is_from_before { &kept } else { &scene.view });
        begin_signing(&mut scene.etcd).unwrap();
        assert!(!scene.registry().allows_deletion(kept.volume, None).unwrap(), "only the list on the drive counts");
        scene.round();
        let is_allowed = || scene.registry().allows_deletion(kept.volume, Some(scene.signer.public())).unwrap();
        assert_eq!(is_allowed(), is_from_before);
        scene.registry().sign_key_record(&kept, &scene.signer, b"record").unwrap();
        assert_eq!(is_allowed(), is_from_before);
    }
}

#[test]
fn lost_volume_gives_its_name_up_only_with_its_own_key() {
    let scene = Scene::new();
    let lost = crate::recovery::lost_name(&scene.view, &name("payroll"));
    for (seed, keeps_name) in [(1, true), (0, false)] {
        scene.registry().sign_lost_name(&scene.view, &key(seed), &lost).unwrap();
        assert_eq!(scene.allows("payroll"), keeps_name);
    }
}
