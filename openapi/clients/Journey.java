// Example for the Java client from openapi-generator (library `native`: java.net.http, Jackson).
//
//     java Journey DIR URL URL URL
//
// DIR is the directory of a `tertulia dev` cluster, and the URLs are its three nodes.

import dev.tertulia.client.ApiClient;
import dev.tertulia.client.ApiException;
import dev.tertulia.client.api.MessagesApi;
import dev.tertulia.client.api.QueuesApi;
import dev.tertulia.client.api.SessionsApi;
import dev.tertulia.client.api.SubscriptionsApi;
import dev.tertulia.client.api.TopicsApi;
import dev.tertulia.client.api.UsersApi;
import dev.tertulia.client.model.LeaseExtension;
import dev.tertulia.client.model.OutgoingMessage;
import dev.tertulia.client.model.Problem;
import dev.tertulia.client.model.QueueConfig;
import dev.tertulia.client.model.ReceiveRequest;
import dev.tertulia.client.model.ReceivedMessage;
import dev.tertulia.client.model.Registration;
import dev.tertulia.client.model.SendRequest;
import dev.tertulia.client.model.SessionRequest;
import dev.tertulia.client.model.SubscriptionConfig;
import dev.tertulia.client.model.SubscriptionFilter;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.Map;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

public class Journey {
  static SSLContext sslContext;

  /** Creates a TLS context that trusts the cluster's CA. */
  static SSLContext createSslContext(Path pem) throws Exception {
    var store = KeyStore.getInstance(KeyStore.getDefaultType());
    store.load(null, null);
    try (var file = Files.newInputStream(pem)) {
      var certificate = CertificateFactory.getInstance("X.509").generateCertificate(file);
      store.setCertificateEntry("tertulia", certificate);
    }
    var managers = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    managers.init(store);
    var context = SSLContext.getInstance("TLS");
    context.init(null, managers.getTrustManagers(), null);
    return context;
  }

  /** Creates a client for one node. If the token is null, the client is anonymous. */
  static ApiClient clientFor(String url, String token) {
    var client = new ApiClient();
    client.updateBaseUri(url);
    client.setHttpClientBuilder(HttpClient.newBuilder().sslContext(sslContext));
    if (token != null) {
      client.setRequestInterceptor(it -> it.header("Authorization", "Bearer " + token));
    }
    return client;
  }

  static void check(boolean condition, Object actual) {
    if (!condition) throw new IllegalStateException("unexpected: " + actual);
  }

  /** Reads the first message of an event stream. The generated method would block until EOF. */
  static ReceivedMessage firstMessage(ApiClient client, String token, String queue)
      throws Exception {
    var uri = URI.create(client.getBaseUri() + "/v1/queues/" + queue + "/stream?max_in_flight=1");
    var request = HttpRequest.newBuilder(uri).header("Authorization", "Bearer " + token).build();
    try (var lines = client.getHttpClient().send(request, BodyHandlers.ofLines()).body()) {
      var data = lines.filter(line -> line.startsWith("data: {\"id\"")).findFirst().orElseThrow();
      return client.getObjectMapper().readValue(data.substring(6), ReceivedMessage.class);
    }
  }

  public static void main(String[] args) throws Exception {
    var dir = Path.of(args[0]);
    sslContext = createSslContext(dir.resolve("ca.pem"));

    // Register and log in. The session token is valid on every node.
    var anonymous = clientFor(args[1], null);
    var registration = new Registration().username("alice").password("correct horse");
    new UsersApi(anonymous).registerUser(registration);
    var login = new SessionRequest().username("alice").password("correct horse");
    var token = new SessionsApi(anonymous).createSession(login).getToken();
    var one = clientFor(args[1], token);
    var two = clientFor(args[2], token);
    var three = clientFor(args[3], token);

    // Send through the first node, then receive and extend the lease through the second.
    new QueuesApi(one).putQueue("orders", null, new QueueConfig().leaseSeconds(60));
    var send = new SendRequest().addMessagesItem(new OutgoingMessage().body("two coffees"));
    var sent = new MessagesApi(one).sendMessages("orders", send, null, "order-17");
    check(sent.getResults().get(0).getStatus().equals("stored"), sent);
    var options = new ReceiveRequest().waitSeconds(5);
    var message = new MessagesApi(two).receiveMessages("orders", null, options).getMessages().get(0);
    check(message.getBody().equals("two coffees") && message.getSender().equals("alice"), message);
    var receipt = message.getReceipt();
    var extension = new LeaseExtension().leaseSeconds(600);
    var lease = new MessagesApi(two).extendLease("orders", receipt, extension);
    check(lease.getReceipt().equals(receipt), lease);

    // Kill the second node. The lease is replicated, so the third node can accept the ack.
    var pid = Long.parseLong(Files.readString(dir.resolve("node-2/pid")).strip());
    check(ProcessHandle.of(pid).orElseThrow().destroyForcibly(), pid);
    new MessagesApi(three).ackMessage("orders", receipt);

    // Publish through the first node and receive through the third.
    new TopicsApi(three).putTopic("news", null, null);
    var filter = new SubscriptionFilter().routingKey("sports.#");
    var subscriptions = new SubscriptionsApi(three);
    subscriptions.putSubscription("news", "sports", null, new SubscriptionConfig().filter(filter));
    var goal = new OutgoingMessage().body("goal").routingKey("sports.football");
    var news = new SendRequest().addMessagesItem(goal);
    var published = new TopicsApi(one).publishMessages("news", news, null, null, null);
    check(published.getResults().get(0).getMatchedSubscriptions() == 1, published);
    var received = subscriptions.receiveSubscriptionMessages("news", "sports", null, options);
    message = received.getMessages().get(0);
    check(message.getBody().equals("goal"), message);
    new SubscriptionsApi(one).ackSubscriptionMessage("news", "sports", message.getReceipt());

    // Send a JSON object as the whole body.
    var due = "2020-01-01T00:00:00+02:00";
    new MessagesApi(one)
        .sendRawMessage(
            "orders", Map.of("drink", "tea"), null, null, null, null, null, null, null, null, null,
            due, null, null, null);
    message = new MessagesApi(three).receiveMessages("orders", null, options).getMessages().get(0);
    check(message.getBody().equals("{\"drink\":\"tea\"}"), message);
    new MessagesApi(three).ackMessage("orders", message.getReceipt());

    // Receive a pushed message from an event stream.
    new MessagesApi(one).sendMessages("orders", send, null, null);
    message = firstMessage(three, token, "orders");
    check(message.getBody().equals("two coffees"), message);

    // Log out. This revokes the token on every node.
    new SessionsApi(one).deleteCurrentSession();
    try {
      new UsersApi(three).getCurrentUser();
      throw new IllegalStateException("the token is still valid");
    } catch (ApiException error) {
      var problem = three.getObjectMapper().readValue(error.getResponseBody(), Problem.class);
      check(problem.getCode().equals("unauthenticated"), problem);
    }
  }
}
