//! What the packages need from the program and the manifests. `make soak` tests the packages themselves.

use std::process::Command;

fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn every_command_has_a_man_page_and_is_completed() {
    let (program, dir) = (env!("CARGO_BIN_EXE_corering"), tempfile::tempdir().unwrap());
    output_of(Command::new(program).arg("man-pages").arg(dir.path()));
    let script = r#"eval "$("$0" completions bash)"; COMP_WORDS=(corering "") COMP_CWORD=1
        _corering corering "" corering; echo "${COMPREPLY[@]}""#;
    let completed = output_of(Command::new("bash").args(["-c", script, program]));
    for command in corering_daemon::cli::command().get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_name();
        assert!(
            std::fs::read_to_string(dir.path().join(format!("corering-{name}.1"))).unwrap().contains(".SH OPTIONS")
        );
        assert!(completed.split_whitespace().any(|word| word == name), "{name}: {completed}");
    }
}

/// `cargo package` refuses a dependency that has only a path.
#[test]
fn dependencies_of_shipped_crates_have_versions() {
    let metadata = output_of(Command::new(env!("CARGO")).args(["metadata", "--no-deps", "--format-version", "1"]));
    let metadata: serde_json::Value = serde_json::from_str(&metadata).unwrap();
    for package in metadata["packages"].as_array().unwrap().iter().filter(|package| package["publish"].is_null()) {
        for dependency in package["dependencies"].as_array().unwrap().iter().filter(|it| it["kind"] != "dev") {
            assert_ne!(dependency["req"], "*", "{} needs a version in Cargo.toml", dependency["name"]);
        }
    }
}
