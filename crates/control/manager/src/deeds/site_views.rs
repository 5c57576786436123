//! The store of a view in a site, as a host uses it: beside the dump on its drive, and with the volume's key if the host has that.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use uuid::Uuid;

use super::{Doubt, Registry};
use crate::Views;
use crypto::derive::WriterKey;
use disk_format::holds::Hold;
use model::{NodeName, View, ViewNumber};
use process::locks::lock;
use replication_io::view_signature::{is_signed, sign};
use tls::Reloading;
use view_store::site::SiteStore;
use view_store::{RecordDamage, Swap, ViewStore, ViewStoreError};

struct SiteViews {
    store: Box<dyn ViewStore>,
    root: PathBuf,
    /// Signs each view that is stored.
    signer: Option<Arc<WriterKey>>,
    /// `None` for a process that chooses for itself which view it builds on.
    checker: Option<Arc<Checker>>,
}

/// Checks each view that a writer reads.
struct Checker {
    tls: Arc<Reloading>,
    /// The last unsigned view that the copies have confirmed.
    confirmed: Mutex<Option<View>>,
}

/// Lets the users of a store find the dump in `root`, the folder of this host's replica.
pub fn beside_drive(store: Box<dyn ViewStore>, root: PathBuf) -> Box<dyn ViewStore> {
    Box::new(SiteViews { store, root, signer: None, checker: None })
}

/// The views of a process with the volume's key. In a site, its stores sign each view.
pub(crate) struct KeyedViews {
    views: Views,
    signer: Option<Arc<WriterKey>>,
    checker: Option<Arc<Checker>>,
}

impl KeyedViews {
    /// The views of a writer, which reads only those that are signed or confirmed. `signer` is `None` without encryption.
    pub fn of_writer(views: Views, signer: Option<Arc<WriterKey>>, tls: Arc<Reloading>) -> KeyedViews {
        KeyedViews { views, signer, checker: Some(Arc::new(Checker { tls, confirmed: Mutex::default() })) }
    }

    /// The views for a recovery that a person has confirmed.
    pub fn of_recovery(views: Views, signer: WriterKey) -> KeyedViews {
        KeyedViews { views, signer: Some(Arc::new(signer)), checker: None }
    }

    pub fn store(&self) -> Box<dyn ViewStore> {
        let store = (self.views)();
        match store.replica_root().map(Path::to_owned) {
            Some(root) => Box::new(self.around(store, root)),
            None => store,
        }
    }

    /// Checks a view that was read without the key.
    pub fn check(&self, view: &View) -> Result<(), ViewStoreError> {
        let store = (self.views)();
        let Some(root) = store.replica_root().map(Path::to_owned) else { return Ok(()) };
        self.around(store, root).checked(view.clone()).map(drop)
    }

    fn around(&self, store: Box<dyn ViewStore>, root: PathBuf) -> SiteViews {
        SiteViews { store, root, signer: self.signer.clone(), checker: self.checker.clone() }
    }
}

impl SiteViews {
    fn signed(&self, view: &View) -> View {
        let mut view = view.clone();
        if let Some(signer) = &self.signer {
            sign(&mut view, signer);
        }
        view
    }

    fn checked(&self, view: View) -> Result<View, ViewStoreError> {
        let (Some(signer), Some(checker)) = (&self.signer, &self.checker) else { return Ok(view) };
        // The writer itself asks the copies whether a signed view is the latest one.
        if is_signed(&view, &signer.public()) || lock(&checker.confirmed).as_ref() == Some(&view) {
            return Ok(view);
        }
        let Some(mut registry) = Registry::of_store(&*self.store)? else { return Ok(view) };
        let witnesses = registry.witnesses_by_key(view.volume, signer.public())?;
        witnesses.check(&view, &checker.tls.current()).map_err(|doubt| doubt.about(&view))?;
        *lock(&checker.confirmed) = Some(view.clone());
        Ok(view)
    }
}

impl Doubt {
    /// The error for a stored view that is in this doubt.
    pub(crate) fn about(self, view: &View) -> ViewStoreError {
        let place = format!("the list of copies of volume {}", view.volume);
        match self {
            Doubt::Unconfirmed => ViewStoreError::Unavailable { place, source: self.into() },
            Doubt::Contradicted { .. } => {
                ViewStoreError::Damaged { place, reason: RecordDamage::Contradicted { objection: self.to_string() } }
            }
        }
    }
}

impl ViewStore for SiteViews {
    fn create(&mut self, first: &View) -> Result<(), ViewStoreError> {
        self.store.create(&self.signed(first))
    }

    fn read(&mut self) -> Result<View, ViewStoreError> {
        let view = self.store.read()?;
        self.checked(view)
    }

    fn swap(&mut self, current: ViewNumber, next: &View) -> Result<Swap, ViewStoreError> {
        match self.store.swap(current, &self.signed(next))? {
            Swap::Stored => Ok(Swap::Stored),
            Swap::Conflict(actual) => Ok(Swap::Conflict(self.checked(actual)?)),
        }
    }

    fn relative(&self, volume: Uuid, object: Option<&str>) -> Result<Box<dyn ViewStore>, ViewStoreError> {
        Ok(beside_drive(self.store.relative(volume, object)?, self.root.clone()))
    }

    fn holds(&mut self) -> Result<Vec<Hold>, ViewStoreError> {
        self.store.holds()
    }

    fn add_hold(&mut self, hold: &Hold) -> Result<(), ViewStoreError> {
        self.store.add_hold(hold)
    }

    fn remove_hold(&mut self, clone: Uuid) -> Result<bool, ViewStoreError> {
        self.store.remove_hold(clone)
    }

    fn is_gone(&mut self, node: &NodeName) -> bool {
        self.store.is_gone(node)
    }

    fn site(&self) -> Option<Box<dyn SiteStore>> {
        self.store.site()
    }

    fn discard(&mut self) -> Result<(), ViewStoreError> {
        self.store.discard()
    }

    fn add_signature(&mut self, signed: &View) -> Result<(), ViewStoreError> {
        self.store.add_signature(signed)
    }

    fn replica_root(&self) -> Option<&Path> {
        Some(&self.root)
    }
}
