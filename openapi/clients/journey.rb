# Example for the Ruby client from openapi-generator.
#
#     ruby journey.rb DIR URL URL URL
#
# DIR is the directory of a `tertulia dev` cluster, and the URLs are its three nodes.

require "tertulia_client"
include TertuliaClient

DIR, *urls = ARGV

# Creates a client for one node. Without a token, the client is anonymous.
def client_for(url, token = nil)
  config = Configuration.new
  config.scheme, config.host = url.split("://")
  config.ssl_ca_cert = File.join(DIR, "ca.pem")
  config.access_token = token
  ApiClient.new(config)
end

def check(condition, actual)
  raise "unexpected: #{actual}" unless condition
end

# Register and log in. The session token is valid on every node.
anonymous = client_for(urls[0])
credentials = { username: "alice", password: "correct horse" }
UsersApi.new(anonymous).register_user(Registration.new(credentials))
session = SessionsApi.new(anonymous).create_session(SessionRequest.new(credentials))
one, two, three = urls.map { |url| client_for(url, session.token) }

# Send through the first node, then receive and extend the lease through the second.
QueuesApi.new(one).put_queue("orders", queue_config: QueueConfig.new(lease_seconds: 60))
coffees = OutgoingMessage.new(body: "two coffees", deliver_at: Time.now - 60)
sent = MessagesApi.new(one).send_messages("orders", SendRequest.new(messages: [coffees]), idempotency_key: "order-17")
check(sent.results[0].status == "stored", sent)

options = ReceiveRequest.new(wait_seconds: 5)
message = MessagesApi.new(two).receive_messages("orders", receive_request: options).messages[0]
check(message.body == "two coffees" && message.sender == "alice", message)
lease = MessagesApi.new(two).extend_lease("orders", message.receipt, LeaseExtension.new(lease_seconds: 600))
check(lease.receipt == message.receipt, lease)

# Kill the second node. The lease is replicated, so the third node can accept the ack.
Process.kill("KILL", Integer(File.read(File.join(DIR, "node-2/pid"))))
MessagesApi.new(three).ack_message("orders", message.receipt)

# Publish through the first node and receive through the third.
TopicsApi.new(three).put_topic("news")
sports = SubscriptionConfig.new(filter: SubscriptionFilter.new(routing_key: "sports.#"))
SubscriptionsApi.new(one).put_subscription("news", "sports", subscription_config: sports)
goal = OutgoingMessage.new(body: "goal", routing_key: "sports.football")
published = TopicsApi.new(one).publish_messages("news", SendRequest.new(messages: [goal]))
check(published.results[0].matched_subscriptions == 1, published)

message = SubscriptionsApi.new(three).receive_subscription_messages("news", "sports", receive_request: options).messages[0]
check(message.body == "goal", message)
SubscriptionsApi.new(one).ack_subscription_message("news", "sports", message.receipt)

# Log out. This revokes the token on every node.
SessionsApi.new(one).delete_current_session
begin
  UsersApi.new(three).get_current_user
  raise "the token is still valid"
rescue ApiError => error
  check(JSON.parse(error.response_body)["code"] == "unauthenticated", error)
end
