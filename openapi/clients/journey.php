<?php
// Example for the PHP client from openapi-generator, which uses Guzzle.
//
//     php journey.php DIR URL URL URL
//
// DIR is the directory of a `tertulia dev` cluster, and the URLs are its three nodes.

require 'autoload.php';

use Tertulia\Client\Api\{MessagesApi, QueuesApi, SessionsApi, SubscriptionsApi, TopicsApi, UsersApi};
use Tertulia\Client\Model\{LeaseExtension, OutgoingMessage, QueueConfig, ReceiveRequest, Registration};
use Tertulia\Client\Model\{SendRequest, SessionRequest, SubscriptionConfig, SubscriptionFilter};
use Tertulia\Client\{ApiException, Configuration};

function check(bool $condition, mixed $actual): void
{
    if (!$condition) {
        throw new RuntimeException("unexpected: $actual");
    }
}

$dir = $argv[1];
$urls = array_slice($argv, 2);
$http = new GuzzleHttp\Client(['verify' => "$dir/ca.pem"]);

// Register and log in. The session token is valid on every node.
$anonymous = (new Configuration())->setHost($urls[0]);
$credentials = ['username' => 'alice', 'password' => 'correct horse'];
(new UsersApi($http, $anonymous))->registerUser(new Registration($credentials));
$token = (new SessionsApi($http, $anonymous))->createSession(new SessionRequest($credentials))->getToken();
[$one, $two, $three] = array_map(fn ($url) => (new Configuration())->setHost($url)->setAccessToken($token), $urls);

// Send through the first node, then receive and extend the lease through the second.
(new QueuesApi($http, $one))->putQueue('orders', queue_config: new QueueConfig(['lease_seconds' => 60]));
$photo = base64_encode(random_bytes(100_000));
$order = (new OutgoingMessage())->setBodyBase64($photo)->setAttributes([]);
$sent = (new MessagesApi($http, $one))->sendMessages('orders', new SendRequest(['messages' => [$order]]));
check($sent->getResults()[0]->getStatus() === 'stored', $sent);

$options = new ReceiveRequest(['wait_seconds' => 5]);
$message = (new MessagesApi($http, $two))->receiveMessages('orders', receive_request: $options)->getMessages()[0];
check($message->getBodyBase64() === $photo && $message->getSender() === 'alice', $message);
$receipt = $message->getReceipt();
$lease = (new MessagesApi($http, $two))->extendLease('orders', $receipt, new LeaseExtension(['lease_seconds' => 600]));
check($lease->getReceipt() === $receipt, $lease);

// Kill the second node. The lease is replicated, so the third node can accept the ack.
check(posix_kill((int) file_get_contents("$dir/node-2/pid"), 9), 'the node is not running');
(new MessagesApi($http, $three))->ackMessage('orders', $receipt);

// Publish through the first node and receive through the third.
(new TopicsApi($http, $three))->putTopic('news');
$sports = new SubscriptionConfig(['filter' => new SubscriptionFilter(['routing_key' => 'sports.#'])]);
(new SubscriptionsApi($http, $one))->putSubscription('news', 'sports', subscription_config: $sports);
$goal = new OutgoingMessage(['body' => 'goal', 'routing_key' => 'sports.football']);
$published = (new TopicsApi($http, $one))->publishMessages('news', new SendRequest(['messages' => [$goal]]));
check($published->getResults()[0]->getMatchedSubscriptions() === 1, $published);

$received = (new SubscriptionsApi($http, $three))->receiveSubscriptionMessages('news', 'sports', receive_request: $options);
$message = $received->getMessages()[0];
check($message->getBody() === 'goal', $message);
(new SubscriptionsApi($http, $one))->ackSubscriptionMessage('news', 'sports', $message->getReceipt());

// Log out. This revokes the token on every node.
(new SessionsApi($http, $one))->deleteCurrentSession();
try {
    (new UsersApi($http, $three))->getCurrentUser();
    throw new RuntimeException('the token is still valid');
} catch (ApiException $error) {
    check($error->getResponseObject()->getCode() === 'unauthenticated', $error);
}
