//! What a node requires of its clients, and how that compares with another node.
//!
//! TLS is a setting of each node, and so are users until the cluster has a catalog. So nodes
//! exchange their [`Protection`], and a node passes no client to a leader that requires less than
//! it does itself.

use std::sync::{Arc, Weak};

use aws_lc_rs::{digest, hmac};
use corering_acl::{AclFile, Users};
use corering_exec::config::{Settings, TlsMode};
use corering_tls::Tls;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::catalog::{Listener, Update};
use super::identity::{Secret, hex};

/// The settings, users and certificate of this process at one moment.
#[derive(Clone)]
pub struct Access {
    pub settings: Arc<Settings>,
    pub users: Arc<Users>,
    pub tls: Option<Arc<Tls>>,
}

impl Access {
    pub fn protection(&self) -> Protection {
        Protection::from_settings(&self.settings, &self.users)
    }

    pub(crate) fn has_expired_certificate(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.has_expired())
    }

    /// A digest that is equal on nodes with the same users, passwords and TLS mode. It is keyed, so
    /// it is useless for guessing passwords.
    pub fn digest(&self, secret: &Secret) -> String {
        let mut digest = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret));
        for user in self.users.iter() {
            digest.update(&user.describe());
            digest.update(b"\n");
        }
        digest.update(&[self.settings.tls as u8, self.settings.tls_ca_cert_file.is_some().into()]);
        hex(digest.sign().as_ref())
    }

    /// The other settings that decide which clients a node admits, by name. They are not in the
    /// [digest](Access::digest), which must equal that of older releases.
    pub(crate) fn tls_settings(&self) -> Vec<(&'static str, Value)> {
        let Some(tls) = &self.tls else { return Vec::new() };
        let mut cas = digest::Context::new(&digest::SHA256);
        tls.client_cas().iter().for_each(|ca| cas.update(ca));
        vec![
            ("tls-ca-cert-file", hex(cas.finish().as_ref()).into()),
            ("tls-protocols", self.settings.tls_version.map_or(0, |version| version as u8 + 1).into()),
        ]
    }
}

/// The service that clients connect to while this node is the leader.
pub trait ClientService: Send + Sync {
    fn access(&self) -> Access;
    fn refuses_writes(&self) -> bool;
    /// Whether clients get `BUSY`.
    fn has_busy_script(&self) -> bool;
}

/// The current [`Access`]: that of the running service, where clients may change it, or else the
/// last one known.
pub struct LiveAccess {
    /// The state at startup, from the node's own configuration.
    pub(crate) configured: Access,
    /// What `ACL LOAD` or `ACL SAVE` has last read or written without a catalog.
    pub(crate) acl_file: Mutex<Option<AclFile>>,
    acl_file_lock: Mutex<Weak<()>>,
    last: Mutex<Access>,
    service: Mutex<Option<Weak<dyn ClientService>>>,
}

impl LiveAccess {
    pub fn new(access: Access) -> LiveAccess {
        LiveAccess {
            configured: access.clone(),
            acl_file: Mutex::default(),
            acl_file_lock: Mutex::default(),
            last: Mutex::new(access),
            service: Mutex::default(),
        }
    }

    /// Excludes other commands from the ACL file, until the result and its clones are dropped.
    pub fn try_lock_acl_file(&self) -> Option<Arc<()>> {
        let mut holder = self.acl_file_lock.lock();
        (holder.strong_count() == 0).then(Arc::default).inspect(|lock| *holder = Arc::downgrade(lock))
    }

    pub fn remember_acl_file(&self, file: AclFile) {
        *self.acl_file.lock() = Some(file);
    }

    pub fn get(&self) -> Access {
        self.service().map_or_else(|| self.last.lock().clone(), |service| service.access())
    }

    pub fn service(&self) -> Option<Arc<dyn ClientService>> {
        self.service.lock().as_ref()?.upgrade()
    }

    pub fn attach_service(&self, service: &Arc<impl ClientService + 'static>) {
        self.remember(&**service);
        *self.service.lock() = Some(Arc::downgrade(service) as Weak<dyn ClientService>);
    }

    /// Saves the changes that clients made, so that they outlive the service.
    pub fn remember(&self, service: &dyn ClientService) {
        let mut last = self.last.lock();
        *last = service.access();
    }
}

impl Listener for LiveAccess {
    fn apply(&self, update: &Update<'_>) {
        if update.touches_rights() {
            let Access { settings, users, .. } = &mut *self.last.lock();
            *settings = Arc::new(update.settings(settings));
            update.apply_to_users(Arc::make_mut(users), settings);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Protection {
    pub requires_password: bool,
    /// A client without a password may not do everything.
    pub limits_anonymous: bool,
    pub requires_tls: bool,
    pub requires_certificate: bool,
    /// `None` for a node of a release that does not report it.
    pub users_by_certificate: Option<bool>,
    pub protected_mode: bool,
}

impl Protection {
    pub fn from_settings(settings: &Settings, users: &Users) -> Protection {
        let (default, requires_tls) = (users.default_user(), settings.tls == TlsMode::Yes);
        Protection {
            requires_password: !default.allows_anonymous(),
            limits_anonymous: !default.allows_anonymous() || !default.is_unrestricted(),
            requires_tls,
            requires_certificate: requires_tls && settings.tls_ca_cert_file.is_some(),
            users_by_certificate: Some(settings.users_by_certificate),
            protected_mode: settings.protected_mode,
        }
    }

    /// The first requirement of `required` that `self` lacks, worded to follow "the node" in a
    /// message.
    pub fn shortfall(self, required: Protection) -> Option<&'static str> {
        self.user_shortfall(required).or_else(|| self.transport_shortfall(required))
    }

    /// As [`Protection::shortfall`], for users alone.
    pub fn user_shortfall(self, required: Protection) -> Option<&'static str> {
        if required.requires_password && !self.requires_password {
            Some("requires no password")
        } else if required.limits_anonymous && !self.limits_anonymous {
            Some("grants all permissions to clients without a password")
        } else {
            None
        }
    }

    /// As [`Protection::shortfall`], for TLS alone.
    pub fn transport_shortfall(self, required: Protection) -> Option<&'static str> {
        if required.requires_tls && !self.requires_tls {
            Some("does not require TLS")
        } else if required.requires_certificate && !self.requires_certificate {
            Some("requires no client certificate")
        } else if required.limits_by_certificate_alone() && self.users_by_certificate == Some(false) {
            Some("lacks `tls-auth-clients-user CN`")
        } else {
            None
        }
    }

    /// Whether a client would be `default` if its certificate did not name another user.
    fn limits_by_certificate_alone(self) -> bool {
        self.requires_certificate && self.users_by_certificate == Some(true) && !self.requires_password
    }

    fn is_anonymous(self) -> bool {
        !self.requires_password && !self.requires_certificate
    }

    /// Whether protected mode is in force, so that clients on other hosts are denied.
    pub fn is_local_only(self) -> bool {
        self.is_anonymous() && self.protected_mode
    }

    /// Whether any client on any host is admitted.
    pub fn is_public(self) -> bool {
        self.is_anonymous() && !self.protected_mode
    }

    pub fn to_json(self) -> Value {
        json!({
            "password": self.requires_password,
            "limits_anonymous": self.limits_anonymous,
            "tls": self.requires_tls,
            "certificate": self.requires_certificate,
            "users_by_certificate": self.users_by_certificate,
            "protected_mode": self.protected_mode,
        })
    }

    pub fn from_json(value: &Value) -> Option<Protection> {
        Some(Protection {
            requires_password: value["password"].as_bool()?,
            limits_anonymous: value["limits_anonymous"].as_bool()?,
            requires_tls: value["tls"].as_bool()?,
            requires_certificate: value["certificate"].as_bool()?,
            users_by_certificate: value["users_by_certificate"].as_bool(),
            protected_mode: value["protected_mode"].as_bool()?,
        })
    }
}
