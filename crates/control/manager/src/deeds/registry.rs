//! Reads and signs the deeds of a site. The dump on this host's drive tells if etcd has lost a deed, or has an earlier one.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use uuid::Uuid;

use super::signing::Signing;
use super::witnesses::is_silent;
use super::{
    Deed, Doubt, KnownMembers, ParentLayer, PublicKey, Statement, Witnesses, digest_of, latest_signed, on_drive,
};
use crate::recovery::{is_lost_name, lost_name};
use crate::{ManagerError, VolumeOptions, installed, wrapped_keys};
use crypto::derive::{WriterKey, writer_public_key};
use crypto::xts::XtsKey;
use keys::wrapped::WrappedKey;
use model::{DiskName, View, ViewNumber};
use process::wait::poll_until;
use replication_io::each;
use replication_io::view_signature::{is_signed, sign};
use tls::Configs;
use view_store::dump::Dump;
use view_store::site::{RecordKind, SiteStore};
use view_store::{ViewStore, ViewStoreError};

/// The deeds of a site that has begun to sign.
pub struct Registry {
    site: Box<dyn SiteStore>,
    on_drive: Dump,
    signing: Signing,
}

impl Registry {
    /// The registry beside a volume's view. `None` for a store without deeds.
    pub fn of_store(views: &dyn ViewStore) -> Result<Option<Registry>, ViewStoreError> {
        let (Some(site), Some(root)) = (views.site(), views.replica_root()) else { return Ok(None) };
        Registry::open(site, root)
    }

    /// The registry of the site that the options or the host's defaults name.
    pub fn of_host(options: &VolumeOptions) -> Result<Option<Registry>, ManagerError> {
        let Some(site) = wrapped_keys::site_of(options)? else { return Ok(None) };
        Ok(Registry::open(site, &replica_root(options))?)
    }

    fn open(site: Box<dyn SiteStore>, root: &Path) -> Result<Option<Registry>, ViewStoreError> {
        Registry::with(site, read_drive(root))
    }

    pub(super) fn with(mut site: Box<dyn SiteStore>, on_drive: Dump) -> Result<Option<Registry>, ViewStoreError> {
        let signing = Signing::read(&on_drive, &mut *site)?;
        Ok(signing.map(|signing| Registry { site, on_drive, signing }))
    }

    /// Whether a holder of the key has deleted an encrypted volume, or that was before the site began to sign.
    pub fn allows_deletion(&mut self, volume: Uuid, public: Option<PublicKey>) -> Result<bool, ViewStoreError> {
        Ok(match self.statement(volume, public)? {
            Some(statement) => statement.deleted_in.is_some(),
            None => self.was_deleted_earlier(volume),
        })
    }

    /// Whether a volume was deleted before the site began to sign.
    pub(crate) fn was_deleted_earlier(&self, volume: Uuid) -> bool {
        self.signing.earlier_deletions.contains(&volume)
    }

    /// The latest statement of a volume. `public` is the volume's public key, if that is known.
    pub fn statement(&mut self, volume: Uuid, public: Option<PublicKey>) -> Result<Option<Statement>, ViewStoreError> {
        Ok(self.deed(volume, public)?.map(|deed| deed.statement))
    }

    pub(super) fn deed(&mut self, volume: Uuid, public: Option<PublicKey>) -> Result<Option<Deed>, ViewStoreError> {
        let stored = self.site.get(RecordKind::Deed, &volume.to_string())?;
        Ok(Deed::latest(self.kept(volume), parse_stored(volume, stored.as_deref()), public))
    }

    /// What a process without the key checks a volume's views against. `None` for a volume without a deed.
    pub fn witnesses(&mut self, volume: Uuid) -> Result<Option<Witnesses>, ViewStoreError> {
        Ok(self.deed(volume, None)?.map(Witnesses::of))
    }

    /// The same for a process that knows the volume's public key.
    pub fn witnesses_by_key(&mut self, volume: Uuid, public: PublicKey) -> Result<Witnesses, ViewStoreError> {
        Ok(self.deed(volume, Some(public))?.map_or(Witnesses::of_key(public), Witnesses::of))
    }

    /// The volumes of which some deed names this parent. Their signatures are not checked.
    pub(super) fn naming_parent(&mut self, volume: Uuid) -> Result<BTreeSet<Uuid>, ViewStoreError> {
        let mut all = Vec::from_iter(statements(&mut *self.site)?);
        all.extend(statements(&mut self.on_drive)?);
        all.retain(|(_, statement)| statement.parent.is_some_and(|parent| parent.volume == volume));
        Ok(all.into_iter().map(|(clone, _)| clone).collect())
    }

    fn kept(&self, volume: Uuid) -> Option<Deed> {
        Deed::parse(volume, self.on_drive.record(RecordKind::Deed, &volume.to_string())?)
    }

    /// Signs the name that a person has given to a volume that lives.
    pub fn sign_name(&mut self, view: &View, signer: &WriterKey, name: &DiskName) -> Result<(), ViewStoreError> {
        self.amend(view, signer, |statement| {
            statement.name = Some(name.clone());
            statement.deleted_in = None;
        })
    }

    /// Signs the record with a volume's wrapped key.
    pub fn sign_key_record(&mut self, view: &View, signer: &WriterKey, record: &[u8]) -> Result<(), ViewStoreError> {
        let serial = WrappedKey::parse(record).ok().and_then(|record| record.serial);
        self.amend(view, signer, |statement| {
            statement.key_record = Some(digest_of(record));
            statement.serial.clone_from(&serial);
        })
    }

    /// Signs the record with a volume's settings.
    pub fn sign_settings(&mut self, view: &View, signer: &WriterKey, record: &str) -> Result<(), ViewStoreError> {
        self.amend(view, signer, |statement| statement.settings = Some(record.to_owned()))
    }

    /// Signs the stored settings of a volume whose deed has none, as they are from before the site began to sign.
    pub fn adopt_settings(&mut self, view: &View, signer: &WriterKey) -> Result<(), ViewStoreError> {
        let stored = self.site.get(RecordKind::Settings, &view.volume.to_string())?;
        let Some(record) = stored.and_then(|record| String::from_utf8(record).ok()) else { return Ok(()) };
        if record.len() > SETTINGS_BYTES_MAX {
            return Ok(());
        }
        self.amend(view, signer, |statement| _ = statement.settings.get_or_insert_with(|| record.clone()))
    }

    /// Allows the deletion of a volume, before the view `deleted_in` is stored. The name stays until [`confirm`](Self::confirm).
    pub fn sign_deletion(
        &mut self,
        view: &View,
        signer: &WriterKey,
        deleted_in: ViewNumber,
    ) -> Result<(), ViewStoreError> {
        self.amend(view, signer, |statement| statement.deleted_in = statement.deleted_in.max(Some(deleted_in)))
    }

    /// Gives a volume its first deed, and ends a deletion that has taken effect or has failed. `disk` is the name of this host's disk
    /// with that volume.
    pub fn confirm(&mut self, view: &View, signer: &WriterKey, disk: Option<&str>) -> Result<(), ViewStoreError> {
        let is_live = !view.is_deleted() && !view.is_kept;
        let is_name_of_disk = disk.is_some() && view.name.as_ref().map(DiskName::as_str) == disk;
        self.amend(view, signer, |statement| match statement.deleted_in {
            Some(_) if !is_live => statement.name = None,
            Some(deleted_in) if view.number < deleted_in => {}
            _ if is_live && is_name_of_disk => {
                statement.name.clone_from(&view.name);
                statement.deleted_in = None;
            }
            _ if is_live && statement.name.is_some() => statement.deleted_in = None,
            _ => {}
        })
    }

    /// Notes the members and the parent of a stored view. An unsigned view has to be confirmed by all copies, and is signed then.
    pub fn note_view(
        &mut self,
        store: &mut dyn ViewStore,
        view: &View,
        signer: &WriterKey,
        configs: &Configs,
    ) -> Result<(), ViewStoreError> {
        let witnesses = self.witnesses_by_key(view.volume, signer.public())?;
        if !witnesses.have_signed(view) {
            if view.is_deleted() || view.is_kept {
                return Ok(());
            }
            let answers = witnesses.hear(view, configs);
            let is_missed = |answer| is_silent(answer) && !store.is_gone(&answer.node);
            if answers.iter().any(is_missed) || witnesses.judge(view, &answers).is_err() {
                return Ok(());
            }
            let mut signed = view.clone();
            sign(&mut signed, signer);
            store.add_signature(&signed)?;
        }
        self.amend(view, signer, |statement| {
            let known = KnownMembers::of(view);
            // Another host may have seen a later view.
            if view.number < statement.known_members.view && witnesses.known != statement.known_members {
                return;
            }
            let parent = ParentLayer::of(view);
            let is_same = known.members == statement.known_members.members && parent == statement.parent;
            if !is_same || view.number < statement.known_members.view {
                statement.known_members = known;
                statement.parent = parent;
            }
        })
    }

    /// Signs the name that a volume gets when a restore takes its own. Does nothing with another key than the volume's.
    pub fn sign_lost_name(&mut self, view: &View, key: &XtsKey, name: &DiskName) -> Result<(), ManagerError> {
        let signer = WriterKey::derive(key, view.volume)?;
        if self.deed(view.volume, Some(signer.public()))?.is_some() {
            self.sign_name(view, &signer, name)?;
        }
        Ok(())
    }

    /// Fails if the deed of a volume does not give it this name.
    pub(super) fn check_name(
        &mut self,
        view: &View,
        public: Option<PublicKey>,
        name: &DiskName,
    ) -> Result<(), ManagerError> {
        match self.statement(view.volume, public)? {
            Some(statement) if !statement.allows_name(view, name) => {
                Err(ManagerError::UnsignedName { volume: view.volume, name: name.clone(), signed: statement.name })
            }
            _ => Ok(()),
        }
    }

    /// Stores a changed statement. A volume without a deed gets its [first](Self::first_statement).
    pub(super) fn amend(
        &mut self,
        view: &View,
        signer: &WriterKey,
        change: impl Fn(&mut Statement),
    ) -> Result<(), ViewStoreError> {
        let name = view.volume.to_string();
        for _ in 0..TRIES_MAX {
            let before = self.site.get(RecordKind::Deed, &name)?;
            let stored = parse_stored(view.volume, before.as_deref()).filter(|deed| deed.public == signer.public());
            let latest = Deed::latest(self.kept(view.volume), stored.clone(), Some(signer.public()));
            let mut statement = latest.map_or_else(|| self.first_statement(view, signer), |deed| deed.statement);
            change(&mut statement);
            if stored.is_some_and(|stored| stored.statement == statement) {
                return Ok(());
            }
            // The time puts this deed after one that only other drives have.
            let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64);
            statement.number = statement.number.saturating_add(1).max(now_ms);
            let deed = Deed::sign(view.volume, statement, signer);
            if self.site.replace(RecordKind::Deed, &name, before.as_deref(), deed.text.as_bytes())? {
                return Ok(());
            }
        }
        let source = "other hosts keep changing it".into();
        Err(ViewStoreError::Unavailable { place: format!("the deed of volume {name}"), source })
    }
}

fn parse_stored(volume: Uuid, record: Option<&[u8]>) -> Option<Deed> {
    Deed::parse(volume, str::from_utf8(record?).ok()?)
}

impl Statement {
    /// Whether this is the signed name, or the one that a restore leaves to the volume whose name it takes.
    pub fn allows_name(&self, view: &View, name: &DiskName) -> bool {
        self.name.as_ref().is_some_and(|signed| signed == name || lost_name(view, signed) == *name)
    }
}

/// Fails unless the holders of a volume's key know it by the name that its view has.
pub fn check_name(options: &VolumeOptions, view: &View) -> Result<(), ManagerError> {
    let (Some(name), Some(mut registry)) = (&view.name, Registry::of_host(options)?) else { return Ok(()) };
    let key = wrapped_keys::load(options, view.volume).ok().flatten();
    let public = key.map(|key| writer_public_key(&key, view.volume));
    registry.check_name(view, public, name)?;
    let Some(public) = public.filter(|public| !is_signed(view, public)) else { return Ok(()) };
    if registry.deed(view.volume, Some(public))?.is_some() {
        return Ok(());
    }
    let answers = registry.witnesses_by_key(view.volume, public)?.hear(view, &options.certificate()?.current());
    match latest_signed(None, &answers, public).and_then(|accepted| accepted.name.clone()) {
        Some(signed) if signed != *name && lost_name(view, &signed) != *name => {
            Err(ManagerError::UnsignedName { volume: view.volume, name: name.clone(), signed: Some(signed) })
        }
        _ => Ok(()),
    }
}

/// Whether the deed of a volume has another name than a copy or a process says. Asks etcd only if this host's drive has a doubt.
pub(crate) fn has_other_name(options: &VolumeOptions, volume: Uuid, name: &DiskName) -> bool {
    let is_other =
        |statement: Statement| statement.name.is_some_and(|signed| signed != *name && !is_lost_name(volume, name));
    let on_drive = read_drive(&replica_root(options));
    let kept = on_drive.record(RecordKind::Deed, &volume.to_string());
    if !kept.and_then(|text| Statement::unchecked(text.as_bytes())).is_some_and(is_other) {
        return false;
    }
    let latest =
        Registry::of_host(options).ok().flatten().and_then(|mut registry| registry.statement(volume, None).ok());
    latest.flatten().is_none_or(is_other)
}

/// Waits until this host's drive has a signed record that `opens`, as a node could until then delete the only one. Returns false
/// if that takes too long. A site that does not sign has nothing to wait for.
pub(crate) fn await_key_on_drive(
    options: &VolumeOptions,
    volume: Uuid,
    opens: impl Fn(&[u8]) -> bool,
) -> Result<bool, ManagerError> {
    if Registry::of_host(options)?.is_none() {
        return Ok(true);
    }
    let root = replica_root(options);
    let is_kept = || {
        let dump = read_drive(&root);
        on_drive::signed_key(&dump, &volume.to_string()).is_some_and(|record| opens(record.as_bytes()))
    };
    Ok(poll_until(DUMP_INTERVAL, DUMP_PATIENCE, is_kept))
}

/// Reads the dump in a replica's folder. It is empty if the drive hangs.
fn read_drive(root: &Path) -> Dump {
    on_drive::read_patiently(root).unwrap_or_default()
}

/// Whether the stored view deletes a volume, and the stored deed does not. A site that signs needs a deed for a volume's destruction.
pub fn is_deletion_denied(views: &mut dyn ViewStore) -> Result<bool, ViewStoreError> {
    let Some(mut site) = views.site() else { return Ok(false) };
    let view = match views.read() {
        Err(ViewStoreError::NotFound { .. }) => return Ok(false),
        read => read?,
    };
    let statement = site.get(RecordKind::Deed, &view.volume.to_string())?.and_then(|text| Statement::unchecked(&text));
    match statement {
        Some(statement) => Ok(statement.contradicts_deletion(&view)),
        None if view.is_deleted() => {
            Ok(Registry::of_store(views)?.is_some_and(|registry| !registry.was_deleted_earlier(view.volume)))
        }
        None => Ok(false),
    }
}

/// The [unchecked](Statement::unchecked) statements of all volumes.
pub fn statements(site: &mut dyn SiteStore) -> Result<HashMap<Uuid, Statement>, ViewStoreError> {
    let records = site.list(RecordKind::Deed)?.into_iter();
    Ok(records.filter_map(|record| Some((record.name.parse().ok()?, Statement::unchecked(&record.content)?))).collect())
}

/// The stored views that the copies contradict, by the deeds in etcd. Only the copies of unsigned views are asked.
pub fn contradicted_views(site: &mut dyn SiteStore, configs: &Configs) -> Result<HashMap<Uuid, Doubt>, ViewStoreError> {
    let records = site.list(RecordKind::Deed)?;
    if records.is_empty() {
        return Ok(HashMap::new());
    }
    let deeds: HashMap<String, Vec<u8>> = records.into_iter().map(|record| (record.name, record.content)).collect();
    let mut unsigned = Vec::new();
    for view in site.views()?.views.into_iter().filter(|view| !view.is_deleted()) {
        let deed = parse_stored(view.volume, deeds.get(&view.volume.to_string()).map(Vec::as_slice));
        let witnesses = deed.map(Witnesses::of).filter(|witnesses| !witnesses.have_signed(&view));
        unsigned.extend(witnesses.map(|witnesses| (view, witnesses)));
    }
    let mut doubts = HashMap::new();
    for batch in unsigned.chunks(ASKED_AT_ONCE) {
        let check = |(view, witnesses): &(View, Witnesses)| Some((view.volume, witnesses.check(view, configs).err()?));
        doubts.extend(each(batch.iter().collect(), check).into_iter().flatten());
    }
    doubts.retain(|_, doubt| *doubt != Doubt::Unconfirmed);
    Ok(doubts)
}

/// The folder of this host's replica.
pub fn replica_root(options: &VolumeOptions) -> PathBuf {
    match (&options.root, options.defaults.as_deref().and_then(Path::parent)) {
        (None, Some(settings)) => installed::replica_root_by(&settings.join("replica.yaml")),
        _ => options.root().to_owned(),
    }
}

/// A node must not blow a deed up beyond what etcd takes.
const SETTINGS_BYTES_MAX: usize = 64 << 10;
const TRIES_MAX: usize = 5;
const ASKED_AT_ONCE: usize = 64;

/// How long the site's service may take to bring a record to the drive, and how often a command looks there meanwhile.
const DUMP_PATIENCE: Duration = Duration::from_secs(15);
const DUMP_INTERVAL: Duration = Duration::from_millis(200);
