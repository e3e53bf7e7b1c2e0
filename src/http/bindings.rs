//! Bindings: the names under which clients know namespaces of objects.

use std::sync::LazyLock;

use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{BindingKeys, Namespace, ObjectRef};
use tallykeep_primitives::error::{Error, Result};

/// The class of a namespace's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Guide, "Rate Limiter".
    RateLimiter,
    /// Guide, "Audit Logger".
    AuditLogger,
}

impl Class {
    /// The class's name in the guide, and in `class_name`.
    pub fn name(self) -> &'static str {
        match self {
            Class::RateLimiter => "RateLimiter",
            Class::AuditLogger => "AuditLogger",
        }
    }

    /// The names of all classes, for errors.
    pub const ALL_NAMES: &str = "RateLimiter and AuditLogger";

    /// The class of this name.
    pub fn from_name(name: &str) -> Option<Self> {
        [Class::RateLimiter, Class::AuditLogger].into_iter().find(|class| class.name() == name)
    }
}

/// The name of the object that holds the admin audit log.
pub const RECORD: &str = "tallykeep.system";

/// The usage logs. Every node has this binding, and lists it nowhere.
static USAGE: LazyLock<Binding> = LazyLock::new(|| Binding {
    name: usage_log::NAME.to_owned(),
    class: Class::AuditLogger,
    unique_key: usage_log::NAME.to_owned(),
    namespace: Namespace::new(usage_log::NAME),
});

/// A name for a namespace.
#[derive(Clone, Debug)]
pub struct Binding {
    /// `RATE_LIMITER`, as in `env.RATE_LIMITER` and `/do/RATE_LIMITER/…`.
    pub name: String,
    /// The class of its objects.
    pub class: Class,
    /// `{script_name}-{class_name}`, from which the ids of objects are derived.
    pub unique_key: String,
    /// The namespace of that key.
    pub namespace: Namespace,
}

impl Binding {
    /// Binds `name` to the objects of `class` in the script `script_name`.
    pub fn new(name: String, class: Class, script_name: &str) -> Self {
        let unique_key = format!("{script_name}-{}", class.name());
        let namespace = Namespace::new(&unique_key);
        Self { name, class, unique_key, namespace }
    }
}

/// All bindings of a cluster, in the order in which they were written.
#[derive(Clone, Debug)]
pub struct Bindings {
    list: Vec<Binding>,
    left_out: Vec<String>,
}

impl Bindings {
    /// The bindings in `list`, whose names must differ. `left_out` describes those that are declared but not served.
    pub fn new(list: Vec<Binding>, left_out: Vec<String>) -> Self {
        Self { list, left_out }
    }

    /// The guide's two bindings, of classes in `script_name`.
    pub fn default_for(script_name: &str) -> Self {
        let list = vec![
            Binding::new("RATE_LIMITER".into(), Class::RateLimiter, script_name),
            Binding::new("AUDIT_LOGGER".into(), Class::AuditLogger, script_name),
        ];
        Self { list, left_out: Vec::new() }
    }

    /// The bindings of a wrangler file that are not served, because tallykeep does not have their classes.
    pub fn left_out(&self) -> &[String] {
        &self.left_out
    }

    /// The binding of this name.
    pub fn get(&self, name: &str) -> Option<&Binding> {
        self.list.iter().chain([&*USAGE]).find(|binding| binding.name == name)
    }

    /// As [`Self::get`], for a name from a request.
    ///
    /// # Errors
    /// `not_found`.
    pub(crate) fn find(&self, name: &str) -> Result<&Binding> {
        self.get(name).ok_or_else(|| Error::not_found(format!("there is no binding {name:?}")))
    }

    /// The binding of `class` that a request names or, if it names none, the one at the root.
    ///
    /// # Errors
    /// `not_found`.
    pub(crate) fn choose(&self, class: Class, name: Option<&str>) -> Result<&Binding> {
        let found = name.map_or_else(|| self.at_root(class), |name| self.get(name));
        found.filter(|binding| binding.class == class).ok_or_else(|| {
            let name = name.map(|name| format!(" {name:?}")).unwrap_or_default();
            Error::not_found(format!("there is no binding{name} of the class {}", class.name()))
        })
    }

    /// All bindings, in the order in which they were written.
    pub fn iter(&self) -> impl Iterator<Item = &Binding> {
        self.list.iter()
    }

    /// The other bindings with the same objects: those of the same class and script.
    pub fn aliases<'a>(&'a self, binding: &'a Binding) -> impl Iterator<Item = &'a Binding> {
        self.iter()
            .filter(|other| other.unique_key == binding.unique_key && other.name != binding.name)
    }

    /// The binding that the root's `/check` and `/reset` use: `RATE_LIMITER` if it binds limiters, otherwise the first
    /// binding that does.
    pub fn limiter(&self) -> Option<&Binding> {
        self.root("RATE_LIMITER", Class::RateLimiter)
    }

    /// The binding that the root's `/log`, `/query` and `/export` use: `AUDIT_LOGGER` if it binds audit logs, otherwise
    /// the first binding that does.
    pub fn audit(&self) -> Option<&Binding> {
        self.root("AUDIT_LOGGER", Class::AuditLogger)
    }

    /// The binding that the root's routes of this class use.
    pub(crate) fn at_root(&self, class: Class) -> Option<&Binding> {
        match class {
            Class::RateLimiter => self.limiter(),
            Class::AuditLogger => self.audit(),
        }
    }

    /// The unique keys of the bindings, by their names, and those of the root's routes, as `/check` and `/log`.
    pub fn keys(&self) -> BindingKeys {
        let named = self.iter().map(|binding| (binding.name.as_str(), binding));
        let at_root = [("/check", self.limiter()), ("/log", self.audit())];
        let at_root = at_root.into_iter().filter_map(|(path, binding)| Some((path, binding?)));
        named.chain(at_root).map(|(name, one)| (name.to_owned(), one.unique_key.clone())).collect()
    }

    /// The object that holds the admin audit log, if there is a binding for audit logs.
    pub fn record(&self) -> Option<ObjectRef> {
        self.audit().map(|binding| binding.namespace.object(RECORD))
    }

    fn root(&self, preferred: &str, class: Class) -> Option<&Binding> {
        self.get(preferred)
            .filter(|binding| binding.class == class)
            .or_else(|| self.list.iter().find(|binding| binding.class == class))
    }
}
