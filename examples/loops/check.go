// Sends checks to a tallykeep cluster so that exactly the allowed ones are billed, even if nodes fail.
//
// Copy Limiter into your program. This one reads the JSON of a check from each line of its input, and prints the verdict:
//
//	echo '{"identifier":"acme","type":"api"}' | go run check.go https://10.0.0.1:7001 https://10.0.0.2:7001
//
// TALLYKEEP_TOKEN is the API token, and TALLYKEEP_CA is the path of the cluster's CA certificate.
package main

import (
	"bufio"
	"bytes"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	attemptTimeout = time.Second
	checkTimeout   = 5 * time.Second
	// A cancellation must arrive while the cluster keeps the check's key.
	cancelTimeout = 100 * time.Second
	keyTTL        = ";ttl=120"
)

// A 507 reports a quota or a full disk, which no other node would avoid.
var retryable = []int{408, 429, 500, 502, 503, 504}

// Limiter is safe for concurrent use.
type Limiter struct {
	Endpoints []string
	Token     string
	Transport http.RoundTripper
	// Cancellations runs in the background. Wait for it before the program exits.
	Cancellations sync.WaitGroup
	current       atomic.Int64
}

// Response has the fields that this program needs. Add others, such as retryAfter and reason.
type Response struct {
	Allowed *bool
	Detail  string
	Results []struct{ Status, Unrefunded int64 }
	status  int
}

// Check returns the cluster's decision. After an error, deny the request: nothing stays billed.
func (l *Limiter) Check(body []byte) (Response, error) {
	key := rand.Text() + keyTTL
	response, attempts, err := l.post("/check", body, key, checkTimeout)
	if err == nil && response.Allowed == nil {
		err = fmt.Errorf("status %d: %s", response.status, response.Detail)
	}
	// An attempt that failed may have been billed, or may still be on its way.
	if response.status != 200 && (attempts > 1 || response.status == 0) {
		l.Cancellations.Go(func() { l.cancel(body, key) })
	}
	return response, err
}

func (l *Limiter) cancel(body []byte, key string) {
	response, _, err := l.post("/check/cancel", body, key, cancelTimeout)
	if results := response.Results; len(results) != 1 || results[0].Status != 200 || results[0].Unrefunded > 0 {
		log.Printf("a denied check may be billed: %s: %v %s", body, err, response.Detail)
	}
}

// post sends the same bytes with the same key to one node after another, until it gets a final response.
func (l *Limiter) post(path string, body []byte, key string, timeout time.Duration) (Response, int, error) {
	deadline := time.Now().Add(timeout)
	for attempts := 1; ; attempts++ {
		node := l.current.Load()
		response, err := l.send(l.Endpoints[node]+path, body, key)
		// A denial is a 429 too, but it is a decision.
		if err == nil && (response.Allowed != nil || !slices.Contains(retryable, response.status)) {
			return response, attempts, nil
		}
		l.current.CompareAndSwap(node, (node+1)%int64(len(l.Endpoints)))
		if time.Now().After(deadline) {
			return Response{}, attempts, fmt.Errorf("no decision: %v %s", err, response.Detail)
		}
		time.Sleep(min(time.Duration(attempts)*20*time.Millisecond, time.Second))
	}
}

func (l *Limiter) send(url string, body []byte, key string) (Response, error) {
	request, err := http.NewRequest("POST", url, bytes.NewReader(body))
	if err != nil {
		return Response{}, err
	}
	request.Header.Set("Authorization", "Bearer "+l.Token)
	request.Header.Set("Idempotency-Key", key)
	received, err := (&http.Client{Transport: l.Transport, Timeout: attemptTimeout}).Do(request)
	if err != nil {
		return Response{}, err
	}
	defer received.Body.Close()
	text, err := io.ReadAll(received.Body)
	if err != nil {
		return Response{}, err
	}
	response := Response{status: received.StatusCode}
	err = json.Unmarshal(text, &response)
	return response, err
}

func main() {
	roots := x509.NewCertPool()
	if pem, err := os.ReadFile(os.Getenv("TALLYKEEP_CA")); !roots.AppendCertsFromPEM(pem) {
		log.Fatalln("TALLYKEEP_CA names no certificate:", err)
	}
	limiter := Limiter{
		Endpoints: os.Args[1:],
		Token:     os.Getenv("TALLYKEEP_TOKEN"),
		Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, MaxIdleConnsPerHost: 100},
	}
	defer limiter.Cancellations.Wait()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		switch response, err := limiter.Check([]byte(lines.Text())); {
		case err != nil:
			fmt.Println("failed:", err)
		case *response.Allowed:
			fmt.Println("allowed")
		default:
			fmt.Println("denied")
		}
	}
}
