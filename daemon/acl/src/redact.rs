//! Keeps secrets out of error messages.

use std::path::Path;

/// The path of a file with secrets, for a message. A value that does not look like a path may be
/// the file's content, pasted by mistake, and is not shown. This may wait for the file system.
pub fn redacted_path(path: &Path) -> String {
    let is_extension =
        |text: &str| (1..=4).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphabetic());
    let text = path.display().to_string();
    let is_file_name = text.rsplit_once('.').is_some_and(|(_, end)| is_extension(end)) && !text.contains([' ', '\n']);
    if is_file_name || path.ancestors().any(|part| part.file_name().is_some() && part.exists()) {
        text
    } else {
        "(not shown: it may be a secret instead of a path)".to_owned()
    }
}
