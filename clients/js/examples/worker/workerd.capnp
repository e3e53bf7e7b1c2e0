# For workerd on your own machines.

using Workerd = import "/workerd/workerd.capnp";

const config :Workerd.Config = (
  services = [
    (name = "main", worker = .worker),
    (name = "internet", network = (
      # Without "private", a Worker cannot reach nodes at private addresses.
      allow = ["public", "private"],
      # workerd ignores the CA in the connection string. Copy /etc/tallykeep/ca.crt from a node to this directory.
      tlsOptions = (trustBrowserCas = true, trustedCertificates = [embed "ca.crt"]),
    )),
  ],
  sockets = [(name = "http", address = "*:8080", http = (), service = "main")],
);

const worker :Workerd.Worker = (
  modules = [(name = "worker.js", esModule = embed "dist/worker.js")],
  compatibilityDate = "2026-11-01",
  bindings = [(name = "TALLYKEEP_URL", fromEnvironment = "TALLYKEEP_URL")],
);
