//! Operators' histories, on a model of the nodes that uses the real parser and records.

use std::collections::BTreeMap;
use std::sync::Arc;

use corering_acl::{Catalog, PasswordHash};
use corering_exec::config::find_parameter;

use super::*;
use crate::catalog::records::{Arrival, Update, setting_edits, to_entries, user_edits};
use crate::catalog::snapshot::Bytes;

fn parser() -> Users {
    Users::new(Arc::new(Catalog::new(Vec::new(), Vec::new())))
}

/// A node's files.
#[derive(Clone, Default)]
struct Files {
    settings: Settings,
    users: BTreeMap<String, String>,
}

fn setting(name: &str) -> Option<corering_exec::config::ConfigParameter> {
    find_parameter([("pass", "requirepass"), ("chan", "acl-pubsub-default")].iter().find(|pair| pair.0 == name)?.1)
}

impl Files {
    fn acl(&self) -> AclFile {
        let lines = Vec::from_iter(self.users.iter().map(|(name, rules)| format!("user {name} {rules}")));
        AclFile::new("acl".into(), lines.join("\n").into())
    }

    fn entries(&self) -> Entries {
        let mut users = parser();
        users.set_default_password(self.settings.default_password());
        users.set_default_channels(self.settings.default_channels);
        to_entries(&users.read_file(&self.acl()).unwrap(), &self.settings)
    }

    fn edit(&mut self, name: &str, value: &str) {
        match setting(name) {
            Some(setting) => setting.change(&mut self.settings, value).unwrap(),
            None if value.is_empty() => drop(self.users.remove(name)),
            None => drop(self.users.insert(name.into(), value.into())),
        }
    }
}

struct Model {
    files: [Files; 5],
    members: Vec<u16>,
    catalog: Snapshot,
}

impl Model {
    /// Three nodes with the `requirepass` `a`, and a user `u` with the key `a`.
    fn new() -> Model {
        let mut files = Files::default();
        files.edit("pass", "a");
        files.edit("u", "~a");
        let mut catalog = Snapshot { entries: files.entries(), ..Snapshot::default() };
        catalog.apply(initial(0, &files.entries()));
        let mut model = Model { files: std::array::from_fn(|_| files.clone()), members: vec![0], catalog };
        model.run("start 12");
        model
    }

    fn live(&self) -> (Users, Settings) {
        let update = Update { snapshot: &self.catalog, edits: Edits::new(), arrival: Arrival::InTime };
        let (mut users, settings) = (parser(), update.settings(&Settings::default()));
        update.apply_to_users(&mut users, &settings);
        assert_eq!(to_entries(&users, &settings), self.catalog.rights_only().entries);
        (users, settings)
    }

    fn rules(&self) -> BTreeMap<String, String> {
        let text = String::from_utf8(self.live().0.to_text()).unwrap();
        let lines = text.lines().map(|line| line["user ".len()..].split_once(' ').unwrap());
        lines.map(|(name, rules)| (name.into(), rules.into())).collect()
    }

    /// A user's rules, in brief.
    fn show(&self, name: &str) -> String {
        let mut rules = self.rules().remove(name).unwrap_or_default();
        for password in ["a", "b", "c"] {
            rules = rules.replace(&format!("#{}", PasswordHash::of(password.as_bytes())), &format!(">{password}"));
        }
        let usual = ["off", "sanitize-payload", "resetchannels", "-@all", "+@all"];
        Vec::from_iter(rules.split(' ').filter(|rule| !usual.contains(rule))).join(" ")
    }

    fn seen_from(&self, own: u16) -> Members {
        Members { own, others: self.members.iter().copied().filter(|member| *member != own).collect() }
    }

    fn commit(&mut self, mut edits: Edits) {
        cancel_overtaken(&self.catalog, &mut edits);
        self.catalog.apply(edits);
    }

    fn command(&mut self, name: &str, value: &str) {
        let ((users, settings), (mut new_users, mut new_settings)) = (self.live(), self.live());
        match setting(name) {
            Some(setting) => setting.change(&mut new_settings, value).unwrap(),
            None if value.is_empty() => drop(new_users.delete(name.as_bytes())),
            None => new_users.set(name.as_bytes(), &Vec::from_iter(value.split(' '))).unwrap(),
        }
        if name == "pass" {
            new_users.set_default_password(new_settings.default_password());
        }
        self.commit(
            user_edits(&users, &new_users).into_iter().chain(setting_edits(&settings, &new_settings)).collect(),
        );
    }

    fn file_event(&mut self, node: u16, event: FileEvent) {
        if event == FileEvent::Saved {
            self.files[usize::from(node)].users = self.rules();
        }
        let (file, users) = (self.files[usize::from(node)].acl(), self.live().0);
        let mut edits = record_file(&self.catalog, &self.seen_from(node), &users, &file, event);
        if event == FileEvent::Loaded {
            edits.extend(user_edits(&users, &users.read_file(&file).unwrap()));
            keep_moving_password(&self.catalog, &mut edits);
        }
        self.commit(edits);
    }

    /// A step is `VERB NODES [NAME [VALUE]]`. `set` is a command, and `roll` is `edit` and `start`.
    fn run(&mut self, steps: &str) {
        for step in steps.split(", ") {
            let mut words = step.splitn(4, ' ');
            let [verb, nodes, name, value] = [(); 4].map(|()| words.next().unwrap_or(""));
            for node in nodes.bytes().map(|digit| u16::from(digit - b'0')) {
                self.step(verb, node, name, value);
            }
        }
    }

    fn step(&mut self, verb: &str, node: u16, name: &str, value: &str) {
        let at = usize::from(node);
        match verb {
            "edit" => self.files[at].edit(name, value),
            "copy" => self.files[at].users = self.files[0].users.clone(),
            "set" => self.command(name, value),
            "load" => self.file_event(node, FileEvent::Loaded),
            "save" => self.file_event(node, FileEvent::Saved),
            "poll" => self.file_event(node, FileEvent::Polled),
            "roll" => ["edit", "start"].iter().for_each(|verb| self.step(verb, node, name, value)),
            "start" => {
                self.members = self.seen_from(node).all().collect();
                self.catalog.apply(record_start(&self.catalog, &self.seen_from(node), &self.files[at].entries()));
            }
            "remove" => {
                self.members.retain(|member| *member != node);
                self.catalog.apply(after_removals(&self.catalog, &self.seen_from(self.members[0])));
            }
            _ => panic!("{verb}"),
        }
        assert_eq!(after_removals(&self.catalog, &self.seen_from(self.members[0])), Edits::new());
    }
}

fn check(user: &str, histories: &[(&str, &str)]) {
    for (steps, rules) in histories {
        let mut model = Model::new();
        model.run(steps);
        assert_eq!(model.show(user), *rules, "{steps}");
    }
}

#[test]
fn an_edit_applies_once_when_all_members_have_it() {
    let histories = [
        ("roll 01 u ~b", "~a"),
        ("roll 012 u ~b", "~b"),
        ("roll 012 u ~b, set 0 u, start 012", ""),
        ("roll 01 u, remove 2", ""),
        ("roll 013 u ~b", "~a"),
        ("roll 013 u ~b, remove 2", "~b"),
        ("roll 01 u ~b, start 3, roll 2 u ~b", "~a"),
        ("roll 01 u ~b, start 3, roll 23 u ~b", "~b"),
        ("roll 0 u ~b, remove 2", "~a"),
        ("roll 0 u ~b, roll 01 u ~c, remove 2", "~c"),
        ("roll 01 u ~b, remove 2, roll 01 u ~a", "~a"),
        // A later command stands, unless the edit deletes the user or a restart repeats it.
        ("roll 01 u ~b, set 0 u, remove 2, start 01", ""),
        ("roll 01 u ~b, set 0 u ~c, set 0 u reset ~a, remove 2", "~a"),
        ("roll 01 u ~b, set 0 u ~a, remove 2", "~b"),
        ("roll 0 u ~b, set 0 u ~c, roll 1 u ~b, remove 2", "~b"),
        ("roll 01 u, set 0 u ~c, remove 2", ""),
        ("roll 01 u ~b, set 0 u ~c, roll 2 u ~b", "~b"),
        ("set 0 u >b, roll 012 u nopass", ">b ~a"),
        // Neither a join nor an undone mistake is an edit.
        ("roll 34 u, remove 012, start 34", "~a"),
        ("roll 3 u, roll 3 u ~b, roll 3 u, remove 012", "~a"),
        ("set 0 u, roll 0 u ~b, roll 0 u ~a, remove 12", ""),
    ];
    check("u", &histories);
}

#[test]
fn a_file_that_has_taken_effect_is_not_applied_again_and_can_be_taken_back() {
    let histories = [
        ("edit 012 u ~b, load 1, set 0 u, start 012", ""),
        ("edit 012 u ~b, load 1, roll 012 u ~a", "~a"),
        ("edit 012 u ~b, load 1, poll 02, roll 10 u ~a", "~b"),
        ("edit 012 u ~b, load 1, poll 02, remove 1, roll 02 u ~a", "~a"),
        ("edit 1 u ~b, load 1, poll 02, start 012, remove 1, start 02", "~b"),
        ("roll 01 u ~b, load 0, set 0 u, remove 2", ""),
        ("set 0 u ~b, save 0, copy 12, poll 12, roll 012 u ~a", "~a"),
        ("set 0 u ~b, save 0, copy 12, poll 12, set 0 u, start 012", ""),
        ("set 0 u, save 0, poll 12, roll 012 u ~a", ""),
        ("set 0 u ~b, edit 012 u ~a ~b, poll 012, roll 012 u ~a", "~a"),
        ("set 0 u ~b, save 0, set 0 u ~c, save 12, roll 012 u ~a", "~a"),
        ("set 0 u ~b, save 0, set 0 u ~c, copy 12, poll 12, roll 012 u ~a", "~a"),
        ("set 0 u ~b, save 0, copy 12, poll 1, set 0 u, start 2", ""),
        ("set 0 u ~b, save 0, set 0 u, copy 12, start 012", ""),
        ("set 0 u, save 0, set 0 u ~b, roll 12 u", ""),
        ("set 0 u, edit 012 u, poll 012, roll 012 u ~a", ""),
        ("edit 012 u ~b, poll 012", "~a"),
        ("edit 012 u ~b, poll 012, start 012", "~b"),
    ];
    check("u", &histories);
}

#[test]
fn the_password_of_default_and_its_rules_are_edited_separately() {
    let histories = [
        ("set 0 default off, roll 012 pass b", ">b ~* &*"),
        ("set 0 pass b, roll 012 default on nopass ~k", "on >b ~k"),
        ("roll 0 pass b, load 0, roll 12 pass b", "on >b ~* &*"),
        ("roll 0 pass b, edit 0 default on nopass ~k, load 0, roll 12 pass b", "on >b ~k"),
        ("roll 01 pass b, set 0 default off, remove 2", ">b ~* &*"),
        ("set 0 pass b, load 012, start 012", "on >b ~* &*"),
        ("set 0 pass b, load 1, roll 012 pass", "on >b ~* &*"),
        ("set 0 pass b, save 012, roll 012 default", "on >b ~* &*"),
        ("set 0 pass b, save 012, edit 012 pass, roll 012 default", "on >b ~* &*"),
        ("set 0 pass b, save 012, roll 012 default on >c", "on >c"),
        ("set 0 default resetpass >b, roll 012 pass c", "on >c ~* &*"),
        ("roll 012 pass", "on nopass ~* &*"),
        ("roll 01 pass b, set 0 default resetpass >c, remove 2", "on >c ~* &*"),
        // The password moves from the rules to `requirepass`.
        ("edit 012 pass, roll 012 default on >b, edit 012 default, roll 0 pass b, load 1", "on >b ~* &*"),
        ("edit 012 pass, roll 012 default on >b, edit 012 default, load 0, roll 012 pass b", "on >b ~* &*"),
        ("roll 012 default on >b, edit 012 default, roll 0 pass b, load 0", "on >b ~* &*"),
        ("roll 012 default on >b, edit 012 default, roll 0 pass c, load 0, roll 12 pass c", "on >c ~* &*"),
        // Half of an edit gives nothing to clients without a password.
        ("edit 012 pass, roll 01 default on nopass, roll 2 default on nopass ~k", "on >a ~* &*"),
        ("roll 012 pass, roll 01 default on >b ~k, roll 2 default on >c ~k", "on >b ~k"),
    ];
    check("default", &histories);
}

#[test]
fn the_default_channels_change_only_channels() {
    let histories = [
        ("roll 012 chan allchannels", "~a &*"),
        ("set 0 u, roll 012 chan allchannels", ""),
        ("set 0 u &c, roll 012 chan allchannels", "~a &c"),
        ("roll 012 chan allchannels, set 0 u ~b, roll 012 chan resetchannels", "~a ~b"),
        (
            "edit 012 u (), roll 012 chan allchannels, set 0 u on, roll 012 chan resetchannels",
            "on (resetchannels -@all)",
        ),
        ("set 0 u, edit 012 u ~b, roll 012 chan allchannels", "~b &*"),
        ("roll 0 chan allchannels, roll 012 u ~b", "~b"),
        ("roll 01 chan allchannels, roll 2 u ~a resetchannels &c", "~a"),
        ("set 0 chan allchannels, load 012, set 0 u, start 012", ""),
    ];
    check("u", &histories);
}

fn random_step(random: &mut fastrand::Rng, verbs: &[&str]) -> String {
    let values =
        "pass,pass a,pass b,chan allchannels,chan resetchannels,u,u ~a,u >b,default,default on nopass,default >b";
    let nodes = random.choice(["0", "1", "2", "01", "012", "210"]).unwrap();
    format!("{} {nodes} {}", random.choice(verbs).unwrap(), random.choice(Vec::from_iter(values.split(','))).unwrap())
}

#[test]
fn after_any_history_restarts_change_exactly_what_was_edited() {
    for seed in 0..100 {
        let (mut random, mut model) = (fastrand::Rng::with_seed(seed), Model::new());
        let verbs = ["edit", "roll", "start", "set", "load", "save", "copy", "poll"];
        let mut steps = Vec::from_iter((0..8).map(|_| random_step(&mut random, &verbs)));
        steps.push("start 012".into());
        steps.extend((0..4).map(|_| random_step(&mut random, &["set", "set", "load", "save"])));
        model.run(&steps.join(", "));
        let mut changed_by = |next: &str| {
            let before = split(model.catalog.rights_only().entries);
            model.run(next);
            Vec::from_iter(diff(&before, &split(model.catalog.rights_only().entries)).into_keys())
        };
        assert_eq!(changed_by("poll 012, start 012, roll 01 u ~new"), [], "{steps:?}");
        assert_eq!(changed_by("roll 2 u ~new"), [Bytes::from(&b"catalog/user/u"[..])], "{steps:?}");
        let changed = changed_by("roll 012 pass new");
        let password = Bytes::from(format!("#{}", PasswordHash::of(b"new")).as_bytes());
        let is_inherited = model.files[..3].iter().all(|files| split(files.entries())[DEFAULT_PASSWORD] == password);
        let expected = [REQUIREPASS, DEFAULT_PASSWORD].map(Bytes::from);
        assert_eq!(changed, expected[..=usize::from(is_inherited)], "{steps:?}");
    }
}
