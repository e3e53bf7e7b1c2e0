package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"

	tk "example/tallykeep"
)

// newKey returns an Idempotency-Key that the cluster keeps for a minute.
func newKey() string { return rand.Text() + ";ttl=60" }

func main() {
	config := tk.NewConfiguration()
	endpoint := os.Getenv("TALLYKEEP_ENDPOINT")
	config.Servers = tk.ServerConfigurations{{URL: endpoint}}
	config.HTTPClient = &http.Client{Timeout: 5 * time.Second}
	if path := os.Getenv("TALLYKEEP_CA"); path != "" {
		roots := x509.NewCertPool()
		if pem, err := os.ReadFile(path); !roots.AppendCertsFromPEM(pem) {
			log.Fatalln("no certificate in", path, err)
		}
		config.HTTPClient.Transport = &http.Transport{
			TLSClientConfig: &tls.Config{RootCAs: roots},
		}
	}
	client := tk.NewAPIClient(config)
	token := os.Getenv("TALLYKEEP_TOKEN")
	ctx := context.WithValue(context.Background(), tk.ContextAccessToken, token)

	check := func(label string, body tk.Check, key string) {
		decision, _, err := client.RateLimitsAPI.Check(ctx).
			Check(body).IdempotencyKey(key).Execute()
		var failure *tk.GenericOpenAPIError
		if errors.As(err, &failure) {
			// A denial arrives as an error.
			if denial, ok := failure.Model().(tk.Decision); ok {
				decision, err = &denial, nil
			}
		}
		if err != nil {
			log.Fatal(err)
		}
		var wait any = "-"
		if decision.HasRetryAfter() {
			wait = decision.GetRetryAfter()
		}
		fmt.Println(label, decision.Allowed, decision.Remaining,
			decision.ResetTime, wait)
	}

	minute := tk.Limit{Requests: 1}
	minute.SetWindowMs(60_000)
	login, key := tk.Check{Identifier: "alice", Config: minute}, newKey()
	login.SetType("login")
	check("first", login, key)
	// The same key gets the same response, and counts nothing.
	check("retry", login, key)
	check("second", login, newKey())

	upload := tk.Check{Identifier: "alice"}
	upload.SetType("upload")
	check("policy", upload, newKey())

	hour := tk.Limit{Requests: 10}
	hour.SetWindowMs(3_600_000)
	both := tk.Check{Identifier: "bob", Config: []tk.Limit{hour, minute}}
	check("limits", both, newKey())

	checks := tk.CheckBatch{Checks: []tk.Check{upload, login}}
	batch, _, err := client.RateLimitsAPI.CheckBatch(ctx).
		CheckBatch(checks).IdempotencyKey(newKey()).Execute()
	if err != nil {
		log.Fatal(err)
	}
	for _, result := range batch.Results {
		fmt.Println("batch", result.Status, result.GetAllowed(),
			result.GetRemaining())
	}

	entry := tk.LogEntry{
		Type: "login", Action: "failed", UserId: "alice",
		Details: map[string]any{"attempt": 2},
	}
	logged, _, err := client.AuditLogAPI.Log(ctx).
		LogEntry(entry).IdempotencyKey(newKey()).Execute()
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("logged", logged.Id)
}
