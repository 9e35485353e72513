//! The users at the start.

use corering_acl::{Accounts, Users};
use corering_exec::config::Settings;

use crate::command::rights::catalog;

/// The users that the settings name, by lines or by a file. An error says which setting to change.
pub fn at_start(settings: &Settings) -> Result<Accounts, String> {
    const TWICE: &str =
        "there are users in the setting `user` and a file of users in `aclfile`: have them in one of these";
    let mut users = Users::new(catalog());
    users.set_default_password(settings.default_password());
    users.set_default_channels(settings.default_channels);
    let users = match &settings.aclfile {
        Some(_) if !settings.users.is_empty() => return Err(TWICE.to_owned()),
        Some(path) => users.read_file(path)?,
        None => {
            let lines: Vec<String> = settings.users.iter().map(|line| format!("user {line}")).collect();
            let read = users.read(lines.join("\n").as_bytes(), "user");
            read.map_err(|error| format!("the setting `user`: {}", error.0.trim_end()))?
        }
    };
    Ok(Accounts::new(users))
}

/// Warns if the rules give the user `default` other passwords than `requirepass`.
pub fn warn_of_ignored_password(settings: &Settings) {
    let (Some(password), Ok(accounts)) = (settings.default_password(), at_start(settings)) else { return };
    let users = accounts.users();
    if users.default_user().is_on() && !users.default_user().has_password(&password) {
        let place =
            settings.aclfile.as_ref().map_or("the setting `user`".to_owned(), |path| path.display().to_string());
        tracing::warn!(
            "`requirepass` is ignored: {place} gives the user `default` other passwords; remove one of the two"
        );
    }
}
