//! The registry of function libraries, in which FCALL looks up functions.
//!
//! Guards: function names are unique across libraries, and every update is atomic. A writer holds
//! an [`UpdateGuard`] throughout, so memory matches what was persisted last.
//! Does not: persist the libraries. The caller, which has the database, does that.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corering_resp::{Protocol, Reply, ReplyReader, Value};
use parking_lot::RwLock;

use super::{Sha, shebang};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Function {
    pub name: Vec<u8>,
    pub description: Option<Vec<u8>>,
    pub flags: Vec<Vec<u8>>,
}

impl Function {
    pub fn is_read_only(&self) -> bool {
        self.flags.iter().any(|flag| flag == b"no-writes")
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Library {
    pub name: Vec<u8>,
    pub source: Vec<u8>,
    /// The code to compile: the source without its first line.
    pub body: Arc<[u8]>,
    pub sha: Sha,
    /// In the order of registration.
    pub functions: Vec<Function>,
}

/// Parses the library's name from its first line, `#!lua name=NAME`.
pub fn parse_library_name(source: &[u8]) -> Result<Vec<u8>, String> {
    let line = source.strip_prefix(b"#!").ok_or("Missing library metadata")?;
    let words = shebang::words(line).ok_or("Invalid library metadata")?;
    let mut words = words.iter().map(Vec::as_slice);
    let engine = words.next().unwrap_or_default();
    let mut name = None;
    for word in words {
        if word.len() < 5 || !word[..5].eq_ignore_ascii_case(b"name=") {
            return Err(format!("Invalid metadata value given: {}", String::from_utf8_lossy(word)));
        }
        if name.replace(&word[5..]).is_some() {
            return Err("Invalid metadata value, name argument was given multiple times".to_owned());
        }
    }
    let name = name.ok_or("Library name was not given")?;
    if name.is_empty() || !name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return Err(BAD_NAME.to_owned());
    }
    if !engine.eq_ignore_ascii_case(b"lua") {
        return Err(format!("Engine '{}' not found", String::from_utf8_lossy(engine)));
    }
    Ok(name.to_vec())
}

/// Redis uses the same message for function names.
const BAD_NAME: &str =
    "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

impl Library {
    /// `registration` is the RESP reply, produced by running the library, that lists its functions.
    pub fn new(source: &[u8], registration: &[u8]) -> Option<Library> {
        let mut reader = ReplyReader::new();
        reader.feed(registration);
        let functions = reader.next_value().ok()??;
        let functions = functions.as_array()?.iter().map(|function| {
            let [name, description, flags] = function.as_array()? else { return None };
            let text = |value: &Value| value.as_bytes().map(<[u8]>::to_vec);
            Some(Function {
                name: text(name)?,
                description: text(description),
                flags: flags.as_array()?.iter().filter_map(text).collect(),
            })
        });
        let functions = functions.collect::<Option<_>>()?;
        let body = shebang::body(source).into();
        Some(Library {
            name: parse_library_name(source).ok()?,
            source: source.to_vec(),
            body,
            sha: Sha::of(source),
            functions,
        })
    }
}

impl Library {
    /// The stored form: length of the registration: 4 | registration of its functions | source.
    pub fn encode(&self) -> Vec<u8> {
        let mut registration = Vec::new();
        self.write_registration(&mut Reply::new(&mut registration, Protocol::Resp2));
        [&(registration.len() as u32).to_le_bytes()[..], &registration, &self.source].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Library> {
        let (len, rest) = bytes.split_first_chunk()?;
        let (registration, source) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        Library::new(source, registration)
    }

    /// Writes the function list that [`Library::new`] parses.
    pub fn write_registration(&self, reply: &mut Reply<'_>) {
        reply.array(self.functions.len());
        for Function { name, description, flags } in &self.functions {
            reply.array(3);
            reply.bulk(name);
            match description {
                Some(description) => reply.bulk(description),
                None => reply.null(),
            }
            reply.array(flags.len());
            flags.iter().for_each(|flag| reply.bulk(flag));
        }
    }
}

/// All libraries, by name.
pub type LibraryMap = BTreeMap<Vec<u8>, Arc<Library>>;

/// A library, and the index of one of its functions.
type Location = (Arc<Library>, usize);

#[derive(Default)]
struct Registry {
    libraries: Arc<LibraryMap>,
    by_name: HashMap<Vec<u8>, Location>,
    /// The first of the functions whose names differ only in case.
    by_lowercase_name: HashMap<Vec<u8>, Location>,
}

#[derive(Default)]
pub struct Functions {
    registry: RwLock<Registry>,
    is_updating: AtomicBool,
}

/// Exclusive right to update the libraries.
pub struct UpdateGuard<'a>(&'a Functions);

impl Drop for UpdateGuard<'_> {
    fn drop(&mut self) {
        self.0.is_updating.store(false, Ordering::Release);
    }
}

/// What happens to existing libraries when new ones are loaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoadPolicy {
    /// All existing libraries are deleted.
    Flush,
    /// An existing library of the same name is an error.
    Append,
    /// An existing library of the same name is replaced.
    Replace,
}

impl Functions {
    pub fn libraries(&self) -> Arc<LibraryMap> {
        Arc::clone(&self.registry.read().libraries)
    }

    /// Returns `None` if another update is in progress.
    pub fn try_begin_update(&self) -> Option<UpdateGuard<'_>> {
        (!self.is_updating.swap(true, Ordering::Acquire)).then(|| UpdateGuard(self))
    }

    /// Looks up a function by name, ignoring case, and returns it with its library.
    pub fn find(&self, name: &[u8]) -> Option<(Arc<Library>, Function)> {
        let registry = self.registry.read();
        let (library, index) =
            registry.by_name.get(name).or_else(|| registry.by_lowercase_name.get(&name.to_ascii_lowercase()))?;
        Some((Arc::clone(library), library.functions[*index].clone()))
    }

    /// Returns the current libraries merged with `new` according to `policy`.
    pub fn merged_with(&self, new: Vec<Library>, policy: LoadPolicy) -> Result<LibraryMap, String> {
        let mut libraries = if policy == LoadPolicy::Flush { LibraryMap::new() } else { (*self.libraries()).clone() };
        for library in new {
            if policy != LoadPolicy::Append {
                libraries.remove(&library.name);
            }
            if libraries.contains_key(&library.name) {
                return Err(format!("Library {} already exists", String::from_utf8_lossy(&library.name)));
            }
            let is_taken = |name: &[u8]| {
                libraries.values().flat_map(|other| &other.functions).any(|other| other.name.eq_ignore_ascii_case(name))
            };
            if let Some(taken) = library.functions.iter().find(|function| is_taken(&function.name)) {
                return Err(format!("Function {} already exists", String::from_utf8_lossy(&taken.name)));
            }
            libraries.insert(library.name.clone(), Arc::new(library));
        }
        Ok(libraries)
    }
}

impl UpdateGuard<'_> {
    /// Replaces all libraries.
    pub fn set(&self, libraries: LibraryMap) {
        self.0.replace(libraries);
    }
}

impl Functions {
    /// Replaces all libraries with a set that does not depend on the current one.
    pub fn replace(&self, libraries: LibraryMap) {
        let (mut by_name, mut by_lowercase_name) = (HashMap::new(), HashMap::new());
        for library in libraries.values() {
            for (index, Function { name, .. }) in library.functions.iter().enumerate() {
                by_name.insert(name.clone(), (Arc::clone(library), index));
                by_lowercase_name.entry(name.to_ascii_lowercase()).or_insert_with(|| (Arc::clone(library), index));
            }
        }
        *self.registry.write() = Registry { libraries: Arc::new(libraries), by_name, by_lowercase_name };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn library(name: &str, functions: &str) -> Library {
        let source = format!("#!lua name={name}\n");
        let functions =
            functions.split_whitespace().map(|name| format!("*3\r\n${}\r\n{name}\r\n$-1\r\n*0\r\n", name.len()));
        let registration = format!("*{}\r\n{}", functions.clone().count(), functions.collect::<String>());
        Library::new(source.as_bytes(), registration.as_bytes()).unwrap()
    }

    #[test]
    fn the_shebang_names_the_library_or_is_rejected() {
        for (source, name) in [
            ("#!lua name=a_1\nx", Ok("a_1")),
            ("#!LUA NAME=b\n", Ok("b")),
            ("#!lua name=\"q\"\n", Ok("q")),
            ("#!lua 'name=q'\r\n", Ok("q")),
            ("#!lua name=\"q\n", Err("Invalid library metadata")),
            ("x", Err("Missing library metadata")),
            ("#!lua name=a", Err("Invalid library metadata")),
            ("#!lua\n", Err("Library name was not given")),
            ("#!js name=a\n", Err("Engine 'js' not found")),
            ("#!lua name=\n", Err(BAD_NAME)),
            ("#!lua name=a name=a\n", Err("Invalid metadata value, name argument was given multiple times")),
            ("#!lua foo\n", Err("Invalid metadata value given: foo")),
        ] {
            assert_eq!(
                parse_library_name(source.as_bytes()),
                name.map(|name| name.into()).map_err(str::to_owned),
                "{source}"
            );
        }
        assert_eq!(shebang::body(b"#!lua name=a\nx"), b"\nx");
    }

    #[test]
    fn library_and_function_names_are_unique() {
        let functions = Functions::default();
        let update = functions.try_begin_update().unwrap();
        assert!(functions.try_begin_update().is_none());
        update.set(functions.merged_with(vec![library("one", "f g")], LoadPolicy::Append).unwrap());
        drop(update);
        assert!(functions.try_begin_update().is_some());
        assert_eq!(functions.find(b"F").unwrap().0.name, b"one");
        assert!(functions.find(b"h").is_none());
        let merge = |new, policy| functions.merged_with(vec![new], policy).map(|libraries| libraries.len());
        assert_eq!(merge(library("one", "h"), LoadPolicy::Append), Err("Library one already exists".to_owned()));
        assert_eq!(merge(library("one", "f"), LoadPolicy::Replace), Ok(1));
        assert_eq!(merge(library("two", "G"), LoadPolicy::Replace), Err("Function G already exists".to_owned()));
        assert_eq!(merge(library("two", "g"), LoadPolicy::Flush), Ok(1));
        assert_eq!(merge(library("two", "h"), LoadPolicy::Append), Ok(2));
    }
}
