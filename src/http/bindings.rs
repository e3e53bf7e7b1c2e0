//! Bindings: the names by which clients address namespaces of objects.

use std::sync::LazyLock;

use tallykeep_machine::audit::denials;
use tallykeep_machine::limits::usage_log;
use tallykeep_machine::{BindingKeys, Namespace, NamespaceId, ObjectRef};
use tallykeep_primitives::error::{Code, Error, Result};

tallykeep_primitives::named_enum! {
    /// The class of a namespace's objects.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Class {
        /// Rate limiters. See "Rate Limiter" in the Durable Objects guide.
        RateLimiter = "RateLimiter",
        /// Audit logs. See "Audit Logger" in the Durable Objects guide.
        AuditLogger = "AuditLogger",
    }
}

impl Class {
    /// Returns the class with this name, if any.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|class| class.name() == name)
    }
}

/// The name of the object that stores the admin audit log.
pub const ADMIN_LOG: &str = "tallykeep.system";

/// The bindings of the usage logs and of the record of denials. They exist on every node, but are omitted from lists of bindings.
static BUILT_IN: LazyLock<[Binding; 2]> = LazyLock::new(|| {
    [usage_log::NAME, denials::NAME].map(|name| Binding {
        name: name.to_owned(),
        class: Class::AuditLogger,
        unique_key: name.to_owned(),
        namespace: Namespace::new(name),
    })
});

/// A name for a namespace.
#[derive(Clone, Debug)]
pub struct Binding {
    /// The binding's name, such as `RATE_LIMITER` in `env.RATE_LIMITER` and `/do/RATE_LIMITER/…`.
    pub name: String,
    /// The class of the binding's objects.
    pub class: Class,
    /// `{script_name}-{class_name}`, from which the ids of objects are derived.
    pub unique_key: String,
    /// The namespace that is derived from `unique_key`.
    pub namespace: Namespace,
}

impl Binding {
    /// Binds `name` to the objects of `class` in the script `script_name`.
    pub fn new(name: String, class: Class, script_name: &str) -> Self {
        let unique_key = format!("{script_name}-{}", class.name());
        let namespace = Namespace::new(&unique_key);
        Self { name, class, unique_key, namespace }
    }

    /// Checks that this binding's objects belong to the script `expected`. Built-in bindings belong to every script.
    ///
    /// # Errors
    /// `script_not_allowed`.
    pub(crate) fn check_script(&self, expected: &str) -> Result<()> {
        let script = self.unique_key.rsplit_once('-').map(|(script, _class)| script);
        let Some(script) = script.filter(|script| *script != expected) else { return Ok(()) };
        let message = format!(
            "this cluster binds {} to the script {script:?}, but the client's scriptName is {expected:?}: \
             is it the cluster of another environment?",
            self.name
        );
        Err(Error::new(Code::ScriptNotAllowed, message))
    }
}

/// All bindings of a cluster, in declaration order.
#[derive(Clone, Debug)]
pub struct Bindings {
    list: Vec<Binding>,
    left_out: Vec<String>,
}

impl Bindings {
    /// Creates the bindings from `list`, whose names must be unique. `left_out` describes bindings that are declared
    /// but not served.
    pub fn new(list: Vec<Binding>, left_out: Vec<String>) -> Self {
        Self { list, left_out }
    }

    /// Returns the default bindings, `RATE_LIMITER` and `AUDIT_LOGGER`, for the script `script_name`.
    pub fn default_for(script_name: &str) -> Self {
        let list = vec![
            Binding::new("RATE_LIMITER".into(), Class::RateLimiter, script_name),
            Binding::new("AUDIT_LOGGER".into(), Class::AuditLogger, script_name),
        ];
        Self { list, left_out: Vec::new() }
    }

    /// Returns the bindings of a wrangler file that are not served, because tallykeep does not implement their classes.
    pub fn unsupported(&self) -> &[String] {
        &self.left_out
    }

    /// Returns the binding with this name, if any.
    pub fn get(&self, name: &str) -> Option<&Binding> {
        self.list.iter().chain(&*BUILT_IN).find(|binding| binding.name == name)
    }

    /// Returns the binding with this name, or an API error.
    ///
    /// # Errors
    /// `not_found`.
    pub(crate) fn find(&self, name: &str) -> Result<&Binding> {
        self.get(name).ok_or_else(|| Error::not_found(format!("there is no binding {name:?}")))
    }

    /// Returns the binding of `class` with this name or, without a name, the default binding of `class`.
    ///
    /// # Errors
    /// `not_found`.
    pub(crate) fn resolve(&self, class: Class, name: Option<&str>) -> Result<&Binding> {
        let found = name.map_or_else(|| self.default_binding(class), |name| self.get(name));
        found.filter(|binding| binding.class == class).ok_or_else(|| {
            let name = name.map(|name| format!(" {name:?}")).unwrap_or_default();
            Error::not_found(format!("there is no binding{name} of the class {}", class.name()))
        })
    }

    /// Iterates over all bindings, in declaration order.
    pub fn iter(&self) -> impl Iterator<Item = &Binding> {
        self.list.iter()
    }

    /// Returns the other bindings that refer to the same objects, because they share the class and the script.
    pub fn aliases<'a>(&'a self, binding: &'a Binding) -> impl Iterator<Item = &'a Binding> {
        self.iter()
            .filter(|other| other.unique_key == binding.unique_key && other.name != binding.name)
    }

    /// Returns the names of the bindings of a namespace, or else the namespace in hex.
    pub(crate) fn name_namespace(&self, namespace: NamespaceId) -> Vec<String> {
        let own = self.list.iter().chain(&*BUILT_IN).filter(|it| it.namespace.id() == namespace);
        let names = Vec::from_iter(own.map(|binding| binding.name.clone()));
        if names.is_empty() { vec![hex::encode(namespace.0)] } else { names }
    }

    /// Returns the default binding of `class`, which routes without a binding in their path (such as `/check`) use:
    /// `RATE_LIMITER` or `AUDIT_LOGGER` if it binds that class, otherwise the first binding that does.
    pub fn default_binding(&self, class: Class) -> Option<&Binding> {
        let preferred = match class {
            Class::RateLimiter => "RATE_LIMITER",
            Class::AuditLogger => "AUDIT_LOGGER",
        };
        self.get(preferred).into_iter().chain(&self.list).find(|binding| binding.class == class)
    }

    /// Returns each binding's `unique_key` (its script and class) by binding name. The default bindings are also listed
    /// under `/check` and `/log`.
    pub fn unique_keys(&self) -> BindingKeys {
        let named = self.iter().map(|binding| (binding.name.as_str(), binding));
        let at_root = [("/check", Class::RateLimiter), ("/log", Class::AuditLogger)].into_iter();
        let at_root =
            at_root.filter_map(|(path, class)| Some((path, self.default_binding(class)?)));
        named.chain(at_root).map(|(name, one)| (name.to_owned(), one.unique_key.clone())).collect()
    }

    /// Returns the object that stores the admin audit log, if there is a binding for audit logs.
    pub fn admin_log(&self) -> Option<ObjectRef> {
        self.default_binding(Class::AuditLogger).map(|binding| binding.namespace.object(ADMIN_LOG))
    }
}
