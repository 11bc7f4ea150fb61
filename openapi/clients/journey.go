// Example for the Go client from openapi-generator, which needs only the standard library.
//
//	go run . DIR URL URL URL
//
// DIR is the directory of a `tertulia dev` cluster, and the URLs are its three nodes.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"
	"syscall"

	"journey/tertulia"
)

// ok returns the result of a call. If the call failed, it prints the error and exits.
func ok[T any](result T, _ *http.Response, err error) T {
	var apiErr *tertulia.GenericOpenAPIError
	if errors.As(err, &apiErr) {
		log.Fatalf("%v: %s", err, apiErr.Body())
	}
	if err != nil {
		log.Fatal(err)
	}
	return result
}

// okEmpty is like ok, for calls that have no response body.
func okEmpty(response *http.Response, err error) { ok(response, response, err) }

func check(condition bool, actual any) {
	if !condition {
		log.Fatalf("unexpected: %+v", actual)
	}
}

// clientFor creates a client for one node. Credentials are passed in the context of each call.
func clientFor(url string, roots *x509.CertPool) *tertulia.APIClient {
	settings := tertulia.NewConfiguration()
	settings.Servers = tertulia.ServerConfigurations{{URL: url}}
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	settings.HTTPClient = &http.Client{Transport: transport}
	return tertulia.NewAPIClient(settings)
}

// firstMessage reads the first message of an event stream. The generated method would block
// until EOF.
func firstMessage(client *tertulia.APIClient, token, queue string) (message tertulia.ReceivedMessage) {
	settings := client.GetConfig()
	url := settings.Servers[0].URL + "/v1/queues/" + queue + "/stream?max_in_flight=1"
	request, _ := http.NewRequest(http.MethodGet, url, nil)
	request.Header.Set("Authorization", "Bearer "+token)
	response, err := settings.HTTPClient.Do(request)
	if err != nil {
		log.Fatal(err)
	}
	defer response.Body.Close()
	lines := bufio.NewScanner(response.Body)
	lines.Buffer(nil, 32<<20)
	for lines.Scan() {
		data, found := strings.CutPrefix(lines.Text(), "data: ")
		if found && strings.HasPrefix(data, "{\"id\"") {
			if err := json.Unmarshal([]byte(data), &message); err != nil {
				log.Fatal(err)
			}
			return message
		}
	}
	log.Fatal("the stream ended")
	return message
}

func main() {
	dir, urls := os.Args[1], os.Args[2:]
	pem, err := os.ReadFile(dir + "/ca.pem")
	if err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(pem)
	one, two, three := clientFor(urls[0], roots), clientFor(urls[1], roots), clientFor(urls[2], roots)

	// Register and log in. The session token is valid on every node.
	anonymous := context.Background()
	user := *tertulia.NewRegistration("alice", "correct horse")
	ok(one.UsersAPI.RegisterUser(anonymous).Registration(user).Execute())
	login := *tertulia.NewSessionRequest(user.Username, user.Password)
	session := ok(one.SessionsAPI.CreateSession(anonymous).SessionRequest(login).Execute())
	alice := context.WithValue(anonymous, tertulia.ContextAccessToken, session.Token)

	// Send through the first node, then receive and extend the lease through the second.
	config := tertulia.QueueConfig{LeaseSeconds: tertulia.PtrInt32(60)}
	ok(one.QueuesAPI.PutQueue(alice, "orders").QueueConfig(config).Execute())
	coffees := tertulia.OutgoingMessage{Body: tertulia.PtrString("two coffees")}
	send := *tertulia.NewSendRequest([]tertulia.OutgoingMessage{coffees})
	sendCall := one.MessagesAPI.SendMessages(alice, "orders").SendRequest(send)
	sent := ok(sendCall.IdempotencyKey("order-17").Execute())
	check(sent.Results[0].Status == "stored", sent)
	options := tertulia.ReceiveRequest{WaitSeconds: tertulia.PtrInt32(5)}
	received := ok(two.MessagesAPI.ReceiveMessages(alice, "orders").ReceiveRequest(options).Execute())
	message := received.Messages[0]
	check(message.GetBody() == "two coffees" && message.Sender == "alice", message)
	receipt := message.GetReceipt()
	extension := *tertulia.NewLeaseExtension(600)
	lease := ok(two.MessagesAPI.ExtendLease(alice, "orders", receipt).LeaseExtension(extension).Execute())
	check(lease.Receipt == receipt, lease)

	// Kill the second node. The lease is replicated, so the third node can accept the ack.
	pid, err := os.ReadFile(dir + "/node-2/pid")
	if err != nil {
		log.Fatal(err)
	}
	processID, _ := strconv.Atoi(strings.TrimSpace(string(pid)))
	check(processID > 1 && syscall.Kill(processID, syscall.SIGKILL) == nil, processID)
	okEmpty(three.MessagesAPI.AckMessage(alice, "orders", receipt).Execute())

	// Publish through the first node and receive through the third.
	ok(three.TopicsAPI.PutTopic(alice, "news").Execute())
	filter := tertulia.SubscriptionFilter{RoutingKey: tertulia.PtrString("sports.#")}
	sports := tertulia.SubscriptionConfig{Filter: &filter}
	subscribeCall := one.SubscriptionsAPI.PutSubscription(alice, "news", "sports")
	ok(subscribeCall.SubscriptionConfig(sports).Execute())
	goal := tertulia.OutgoingMessage{
		Body:       tertulia.PtrString("goal"),
		RoutingKey: tertulia.PtrString("sports.football"),
	}
	news := *tertulia.NewSendRequest([]tertulia.OutgoingMessage{goal})
	published := ok(one.TopicsAPI.PublishMessages(alice, "news").SendRequest(news).Execute())
	check(published.Results[0].GetMatchedSubscriptions() == 1, published)
	receiveCall := three.SubscriptionsAPI.ReceiveSubscriptionMessages(alice, "news", "sports")
	message = ok(receiveCall.ReceiveRequest(options).Execute()).Messages[0]
	check(message.GetBody() == "goal", message)
	receipt = message.GetReceipt()
	okEmpty(one.SubscriptionsAPI.AckSubscriptionMessage(alice, "news", "sports", receipt).Execute())

	// Receive a pushed message from an event stream.
	ok(one.MessagesAPI.SendMessages(alice, "orders").SendRequest(send).Execute())
	message = firstMessage(three, session.Token, "orders")
	check(message.GetBody() == "two coffees", message)

	// Log out. This revokes the token on every node.
	okEmpty(one.SessionsAPI.DeleteCurrentSession(alice).Execute())
	_, _, err = three.UsersAPI.GetCurrentUser(alice).Execute()
	var apiErr *tertulia.GenericOpenAPIError
	check(errors.As(err, &apiErr), err)
	problem, isProblem := apiErr.Model().(tertulia.Problem)
	check(isProblem && problem.Code == "unauthenticated", fmt.Sprint(err))
}
