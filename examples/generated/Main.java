import java.io.FileInputStream;
import java.net.http.HttpClient;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.*;
import javax.net.ssl.*;
import tallykeep.*;
import tallykeep.api.*;
import tallykeep.model.*;

public class Main {
  static final ApiClient client = new ApiClient();

  public static void main(String[] args) throws Exception {
    client.updateBaseUri(System.getenv("TALLYKEEP_ENDPOINT"));
    client.setReadTimeout(Duration.ofSeconds(5));
    var bearer = "Bearer " + System.getenv("TALLYKEEP_TOKEN");
    client.setRequestInterceptor(it -> it.header("Authorization", bearer));
    var ca = System.getenv("TALLYKEEP_CA");
    if (ca != null) {
      var builder = HttpClient.newBuilder().sslContext(trust(ca));
      client.setHttpClientBuilder(builder);
    }
    var limits = new RateLimitsApi(client);

    var minute = new Limit().requests(1L).windowMs(60_000L);
    var login = new Check().identifier("alice").type("login").config(minute);
    var key = newKey();
    check(limits, "first", login, key);
    // The same key gets the same response, and counts nothing.
    check(limits, "retry", login, key);
    check(limits, "second", login, newKey());

    var upload = new Check().identifier("alice").type("upload");
    check(limits, "policy", upload, newKey());

    var hour = new Limit().requests(10L).windowMs(3_600_000L);
    var both = new Check().identifier("bob").config(List.of(hour, minute));
    check(limits, "limits", both, newKey());

    var batch = new CheckBatch().checks(List.of(upload, login));
    // Each null leaves an optional parameter of the URL at its default.
    for (var result : limits.checkBatch(batch, null, newKey()).getResults()) {
      System.out.printf("batch %d %b %d%n",
          result.getStatus(), result.getAllowed(), result.getRemaining());
    }

    var entry = new LogEntry().type("login").action("failed").userId("alice")
        .details(Map.of("attempt", 2));
    var logged = new AuditLogApi(client)
        .log(entry, null, null, null, null, null, null, newKey());
    System.out.println("logged " + logged.getId());
  }

  static void check(RateLimitsApi limits, String label, Check body, String key)
      throws Exception {
    Decision decision;
    try {
      decision = limits.check(body, null, key);
    } catch (ApiException failure) {
      // A denial arrives as an exception. A 429 for the API token's own rate
      // has no `allowed`.
      if (failure.getCode() != 429) throw failure;
      decision = client.getObjectMapper()
          .readValue(failure.getResponseBody(), Decision.class);
      if (decision.getAllowed() == null) throw failure;
    }
    System.out.printf("%s %b %d %d %s%n", label, decision.getAllowed(),
        decision.getRemaining(), decision.getResetTime(),
        Objects.toString(decision.getRetryAfter(), "-"));
  }

  static SSLContext trust(String path) throws Exception {
    var roots = KeyStore.getInstance("PKCS12");
    roots.load(null, null);
    try (var file = new FileInputStream(path)) {
      var x509 = CertificateFactory.getInstance("X.509");
      for (var ca : x509.generateCertificates(file)) {
        roots.setCertificateEntry("ca" + roots.size(), ca);
      }
    }
    var factory = TrustManagerFactory.getInstance("PKIX");
    factory.init(roots);
    var context = SSLContext.getInstance("TLS");
    context.init(null, factory.getTrustManagers(), null);
    return context;
  }

  // The cluster keeps this Idempotency-Key for a minute.
  static String newKey() {
    return UUID.randomUUID() + ";ttl=60";
  }
}
