//! Fills the options that a command line leaves out, from a disk's settings file and from the host's defaults.
//!
//! Options that belong together come from one place, so that a certificate never meets the key of another one. An
//! option is filled only if it has an effect: the options for etcd, for example, only if the view is in an etcd.

use std::path::{Path, PathBuf};

use super::{ViewPlace, VolumeOptions};
use crate::ManagerError;
use crate::defaults::{self, CERTIFICATE, ETCD_IDENTITY, check_complete};
use crate::settings::{self, Settings};
use cluster_names::Access;
use tls::TlsPaths;

impl VolumeOptions {
    /// Fills the view, the certificate and the options for etcd from the host's defaults. Only a replicated volume
    /// needs them. The file is not read if nothing is missing.
    pub fn with_defaults(mut self) -> Result<VolumeOptions, ManagerError> {
        let Some(file) = self.defaults.clone() else { return Ok(self) };
        if self.tls.is_none() || self.lacks_view_options() {
            let defaults = defaults::read(&file)?;
            self.fill_view(&file, &defaults)?;
            self.fill_certificate(&file, &defaults)?;
        }
        Ok(self)
    }

    /// Names the host's defaults if their file has been created since these options were made. For services.
    pub fn with_late_defaults(self) -> VolumeOptions {
        VolumeOptions { defaults: self.defaults.or_else(defaults::file), ..self }
    }

    /// Fills only the view and the options for etcd, for a command that talks to no other node.
    pub fn with_default_view(mut self) -> Result<VolumeOptions, ManagerError> {
        let Some(file) = self.defaults.clone() else { return Ok(self) };
        if self.lacks_view_options() {
            self.fill_view(&file, &defaults::read(&file)?)?;
        }
        Ok(self)
    }

    /// Fills only the certificate, for a command that reads no view.
    pub fn with_default_certificate(mut self) -> Result<VolumeOptions, ManagerError> {
        let Some(file) = self.defaults.clone() else { return Ok(self) };
        if self.tls.is_none() {
            self.fill_certificate(&file, &defaults::read(&file)?)?;
        }
        Ok(self)
    }

    /// Fills the key, and the cluster that the key may come from, from a disk's settings.
    pub fn fill_key(&mut self, settings: &Settings) {
        let text = |name| settings::value(settings, name).map(str::to_owned);
        if self.key.is_missing() {
            self.key.source = text("key");
            self.key.no_encryption = settings::is_on(settings, "no-encryption");
            if self.key.namespace_key.is_none() {
                self.key.namespace_key = text("namespace-key");
            }
        }
        if self.cluster.access == Access::default() {
            self.cluster.access = Access { kubeconfig: path(settings, "kubeconfig"), context: text("context") };
        }
    }

    /// Fills what a replicated volume needs from a disk's settings.
    pub(crate) fn fill_for_copies(&mut self, file: &Path, settings: &Settings) -> Result<(), ManagerError> {
        if self.root.is_none() {
            self.root = path(settings, "root");
        }
        self.fill_view(file, settings)?;
        if self.view.is_none() {
            // The defaults may name an etcd.
            self.fill_etcd(file, settings)?;
        }
        self.fill_certificate(file, settings)
    }

    fn lacks_view_options(&self) -> bool {
        match &self.view {
            None => true,
            Some(ViewPlace::Etcd(_)) => self.etcd.files().is_empty() || self.etcd.prefix.is_none(),
            Some(_) => false,
        }
    }

    /// Fills the view. For a view in an etcd, fills the options for etcd, too.
    fn fill_view(&mut self, file: &Path, settings: &Settings) -> Result<(), ManagerError> {
        if self.view.is_none()
            && let Some(view) = settings.get("view")
        {
            let place = view.value.parse().map_err(|what: String| settings::mistake(file, view, what))?;
            self.view = Some(place);
        }
        if matches!(self.view, Some(ViewPlace::Etcd(_))) {
            self.fill_etcd(file, settings)?;
        }
        Ok(())
    }

    /// Fills the certificates for etcd and the prefix of its keys.
    fn fill_etcd(&mut self, file: &Path, settings: &Settings) -> Result<(), ManagerError> {
        if self.etcd.files().is_empty() {
            check_complete(file, settings, ETCD_IDENTITY)?;
            self.etcd.ca = path(settings, "etcd-ca");
            self.etcd.cert = path(settings, "etcd-cert");
            self.etcd.key = path(settings, "etcd-key");
        }
        if self.etcd.prefix.is_none() {
            self.etcd.prefix = settings::value(settings, "etcd-prefix").map(str::to_owned);
        }
        Ok(())
    }

    fn fill_certificate(&mut self, file: &Path, settings: &Settings) -> Result<(), ManagerError> {
        if self.tls.is_none() {
            check_complete(file, settings, CERTIFICATE)?;
            self.tls = certificate_in(settings);
        }
        Ok(())
    }
}

/// The files of the node's certificate, if the settings name them.
pub fn certificate_in(settings: &Settings) -> Option<TlsPaths> {
    Some(TlsPaths {
        cert: path(settings, "tls-cert")?,
        key: path(settings, "tls-key")?,
        ca: path(settings, "tls-ca")?,
        crl: path(settings, "tls-crl"),
    })
}

fn path(settings: &Settings, name: &str) -> Option<PathBuf> {
    settings::value(settings, name).map(PathBuf::from)
}
