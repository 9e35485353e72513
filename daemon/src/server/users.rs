//! Loads the ACL users at startup.

use corering_acl::{Accounts, AclFile, Users};
use corering_cluster::access::Protection;
use corering_exec::config::Settings;

use crate::command::permissions::catalog;

/// Loads the users from the setting `user` or from `aclfile`. An error names the setting to change.
pub fn load(settings: &Settings) -> Result<Accounts, String> {
    const CONFLICT: &str = "users are defined both in the setting `user` and in `aclfile`: use only one of them";
    let mut users = Users::new(catalog());
    users.set_default_password(settings.default_password());
    users.set_default_channels(settings.default_channels);
    let users = match &settings.aclfile {
        Some(_) if !settings.users.is_empty() => return Err(CONFLICT.to_owned()),
        Some(path) => users.read_file(&AclFile::read(path)?)?,
        None => {
            let lines: Vec<String> = settings.users.iter().map(|line| format!("user {line}")).collect();
            let read = users.read(lines.join("\n").as_bytes(), "user");
            read.map_err(|error| format!("the setting `user`: {}", error.0.trim_end()))?
        }
    };
    Ok(Accounts::new(users))
}

/// Warns if the ACL rules give the user `default` passwords other than `requirepass`.
pub fn warn_of_ignored_password(settings: &Settings) {
    let (Some(password), Ok(accounts)) = (settings.default_password(), load(settings)) else { return };
    let users = accounts.users();
    if users.default_user().is_enabled() && !users.default_user().has_password(&password) {
        let source =
            settings.aclfile.as_ref().map_or("the setting `user`".to_owned(), |path| path.display().to_string());
        tracing::warn!(
            "`requirepass` is ignored: {source} sets different passwords for the user `default`; remove one of the two"
        );
    }
}

/// Warns if client certificates are meant to select users, but do not limit what clients may do.
pub fn warn_of_ineffective_certificates(settings: &Settings, protection: Protection) {
    if !settings.users_by_certificate {
        return;
    }
    if settings.tls_ca_cert_file.is_none() {
        tracing::warn!("`tls-auth-clients-user` has no effect without `tls-ca-cert-file`");
    } else if !protection.requires_password {
        let rights = if protection.limits_anonymous { "the permissions of `default`" } else { "all permissions" };
        tracing::warn!(
            "a certificate of an unknown or deleted user has {rights}, as has any client after `AUTH default`: \
             set `requirepass`, or turn the user `default` off"
        );
    }
}
