// Example for the C# client from NSwag, with /OperationGenerationMode:SingleClientFromOperationId.
//
//     dotnet run -- DIR URL URL URL
//
// DIR is the directory of a `tertulia dev` cluster, and the URLs are its three nodes.

using System;
using System.Diagnostics;
using System.IO;
using System.Linq;
using System.Net.Http;
using System.Security.Cryptography.X509Certificates;
using Newtonsoft.Json;
using Tertulia;

var dir = args[0];

// Register and log in. The session token is valid on every node.
var anonymous = ClientFor(args[1], null);
await anonymous.Register_userAsync(new Registration { Username = "alice", Password = "correct horse" });
var session = await anonymous.Create_sessionAsync(new SessionRequest { Username = "alice", Password = "correct horse" });
var one = ClientFor(args[1], session.Token);
var two = ClientFor(args[2], session.Token);
var three = ClientFor(args[3], session.Token);

// Send through the first node, then receive and extend the lease through the second.
await one.Put_queueAsync("orders", null, new QueueConfig { Lease_seconds = 60 });
var send = new SendRequest { Messages = [new OutgoingMessage { Body = "two coffees" }] };
var sent = await one.Send_messagesAsync("orders", null, "order-17", send);
Check(sent.Results.Single().Status == "stored", sent);

var options = new ReceiveRequest { Wait_seconds = 5 };
var message = (await two.Receive_messagesAsync("orders", null, options)).Messages.Single();
Check(message.Body == "two coffees" && message.Sender == "alice", message);
var lease = await two.Extend_leaseAsync("orders", message.Receipt, new LeaseExtension { Lease_seconds = 600 });
Check(lease.Receipt == message.Receipt, lease);

// Kill the second node. The lease is replicated, so the third node can accept the ack.
Process.GetProcessById(int.Parse(File.ReadAllText(Path.Combine(dir, "node-2/pid")))).Kill();
await three.Ack_messageAsync("orders", message.Receipt);

// Publish through the first node and receive through the third.
await three.Put_topicAsync("news", null, null);
var sports = new SubscriptionConfig { Filter = new SubscriptionFilter { Routing_key = "sports.#" } };
await one.Put_subscriptionAsync("news", "sports", null, sports);
var news = new SendRequest { Messages = [new OutgoingMessage { Body = "goal", Routing_key = "sports.football" }] };
var published = await one.Publish_messagesAsync("news", null, null, null, news);
Check(published.Results.Single().Matched_subscriptions == 1, published);

message = (await three.Receive_subscription_messagesAsync("news", "sports", null, options)).Messages.Single();
Check(message.Body == "goal", message);
await one.Ack_subscription_messageAsync("news", "sports", message.Receipt);

// A value that a response omits is null.
var key = await one.Create_api_keyAsync(new ApiKeyRequest { Name = "shop" });
Check(key.Expires_at == null, key.Expires_at);

// An export is free-form JSON. Its text stays intact because of the setting at the end of this file.
var time = "2030-01-01T00:00:00.120+02:00";
await one.Update_queue_tagsAsync("orders", null, new TagChange { Set = new() { ["since"] = time } });
var export = JsonConvert.SerializeObject(await one.Export_definitionsAsync(null));
Check(export.Contains(time), export);

// Log out. This revokes the token on every node.
await one.Delete_current_sessionAsync();
try
{
    await three.Get_current_userAsync();
    throw new InvalidOperationException("the token is still valid");
}
catch (ApiException<Problem> error)
{
    Check(error.Result.Code == "unauthenticated", error.Result);
}

// Creates a client for one node, which trusts the cluster's CA. If the token is null, the client is anonymous.
Client ClientFor(string url, string token)
{
    var handler = new SocketsHttpHandler();
    handler.SslOptions.CertificateChainPolicy = new X509ChainPolicy
    {
        TrustMode = X509ChainTrustMode.CustomRootTrust,
        RevocationMode = X509RevocationMode.NoCheck,
    };
    handler.SslOptions.CertificateChainPolicy.CustomTrustStore.ImportFromPemFile(Path.Combine(dir, "ca.pem"));

    var http = new HttpClient(handler);
    if (token != null) http.DefaultRequestHeaders.Authorization = new("Bearer", token);
    return new Client(http) { BaseUrl = url };
}

void Check(bool condition, object actual)
{
    if (!condition) throw new InvalidOperationException($"unexpected: {JsonConvert.SerializeObject(actual)}");
}

namespace Tertulia
{
    public partial class Client
    {
        // By default, Json.NET rewrites any string in a free-form object that looks like a time.
        static partial void UpdateJsonSerializerSettings(JsonSerializerSettings settings) =>
            settings.DateParseHandling = DateParseHandling.None;
    }
}
