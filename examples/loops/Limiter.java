import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.charset.StandardCharsets;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/**
 * Sends checks to a tallykeep cluster so that exactly the allowed ones are billed, even if nodes fail. It is safe for
 * concurrent use, and needs Jackson.
 *
 * <p>{@link #main} takes the nodes' URLs, reads the JSON of a check from each line of its input, and prints the verdict.
 * TALLYKEEP_TOKEN is the API token, and TALLYKEEP_CA is the path of the cluster's CA certificate.
 */
public final class Limiter {
  private static final Duration ATTEMPT_TIMEOUT = Duration.ofSeconds(1);
  private static final Duration CHECK_TIMEOUT = Duration.ofSeconds(5);
  // A cancellation must arrive while the cluster keeps the check's key.
  private static final Duration CANCEL_TIMEOUT = Duration.ofSeconds(100);
  private static final String KEY_TTL = ";ttl=120";
  // A 507 reports a quota or a full disk, which no other node would avoid.
  private static final Set<Integer> RETRYABLE = Set.of(408, 429, 500, 502, 503, 504);
  private static final ObjectMapper JSON = new ObjectMapper();

  private record Response(int status, JsonNode body, int attempts) {}

  private final List<String> endpoints;
  private final String token;
  private final HttpClient client;
  private final AtomicInteger current = new AtomicInteger();
  private final ExecutorService cancellations = Executors.newCachedThreadPool();

  public Limiter(List<String> endpoints, String token, HttpClient client) {
    this.endpoints = endpoints;
    this.token = token;
    this.client = client;
  }

  /** Returns the cluster's decision. After an exception, deny the request: nothing stays billed. */
  public JsonNode check(String body) throws IOException, InterruptedException {
    var key = UUID.randomUUID() + KEY_TTL;
    Response response = null;
    try {
      response = post("/check", body, key, CHECK_TIMEOUT);
    } finally {
      // An attempt that failed may have been billed, or may still be on its way.
      if (response == null || (response.status != 200 && response.attempts > 1)) {
        cancellations.execute(() -> cancel(body, key));
      }
    }
    if (response.body.has("allowed")) return response.body;
    throw new IOException("status " + response.status + ": " + response.body.path("detail").asText());
  }

  /** Waits for the cancellations. Call it before the program exits. */
  public void close() throws InterruptedException {
    cancellations.shutdown();
    cancellations.awaitTermination(2 * CANCEL_TIMEOUT.toSeconds(), TimeUnit.SECONDS);
  }

  private void cancel(String body, String key) {
    Object outcome;
    try {
      var response = post("/check/cancel", body, key, CANCEL_TIMEOUT).body;
      var result = response.path("results").path(0);
      if (result.path("status").asInt() == 200 && result.path("unrefunded").asLong() == 0) return;
      outcome = response;
    } catch (IOException | InterruptedException failure) {
      outcome = failure;
    }
    System.err.println("a denied check may be billed: " + body + ": " + outcome);
  }

  /** Sends the same bytes with the same key to one node after another, until it gets a final response. */
  private Response post(String path, String body, String key, Duration timeout)
      throws IOException, InterruptedException {
    long deadlineNs = System.nanoTime() + timeout.toNanos();
    for (int attempts = 1; ; attempts++) {
      int node = current.get();
      var request = HttpRequest.newBuilder(URI.create(endpoints.get(node) + path))
          .headers("Authorization", "Bearer " + token, "Idempotency-Key", key)
          .POST(HttpRequest.BodyPublishers.ofString(body))
          .build();
      var sent = client.sendAsync(request, HttpResponse.BodyHandlers.ofString());
      Object outcome;
      try {
        // The request's own timeout would not cover the response's body.
        var received = sent.get(ATTEMPT_TIMEOUT.toMillis(), TimeUnit.MILLISECONDS);
        var response = new Response(received.statusCode(), JSON.readTree(received.body()), attempts);
        // A denial is a 429 too, but it is a decision.
        if (response.body.has("allowed") || !RETRYABLE.contains(response.status)) return response;
        outcome = response.body;
      } catch (ExecutionException | TimeoutException | IOException failure) {
        outcome = failure;
      } finally {
        sent.cancel(true);
      }
      current.compareAndSet(node, (node + 1) % endpoints.size());
      if (System.nanoTime() - deadlineNs > 0) throw new IOException("no decision: " + outcome);
      Thread.sleep(Math.min(attempts * 20, 1000));
    }
  }

  static SSLContext trust(String path) throws IOException, GeneralSecurityException {
    var roots = KeyStore.getInstance("PKCS12");
    roots.load(null, null);
    try (var file = new FileInputStream(path)) {
      for (var ca : CertificateFactory.getInstance("X.509").generateCertificates(file)) {
        roots.setCertificateEntry("ca" + roots.size(), ca);
      }
    }
    var factory = TrustManagerFactory.getInstance("PKIX");
    factory.init(roots);
    var context = SSLContext.getInstance("TLS");
    context.init(null, factory.getTrustManagers(), null);
    return context;
  }

  public static void main(String[] endpoints) throws Exception {
    var client = HttpClient.newBuilder().sslContext(trust(System.getenv("TALLYKEEP_CA"))).build();
    var limiter = new Limiter(List.of(endpoints), System.getenv("TALLYKEEP_TOKEN"), client);
    var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    for (var line = input.readLine(); line != null; line = input.readLine()) {
      try {
        System.out.println(limiter.check(line).get("allowed").asBoolean() ? "allowed" : "denied");
      } catch (IOException failure) {
        System.out.println("failed: " + failure.getMessage());
      }
    }
    limiter.close();
  }
}
