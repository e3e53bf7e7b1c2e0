// Exercises the generated Go client, mainly on routes whose fields accept several JSON types. test_generated.py expects
// the same output from this program and from More.java.
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"net/http"
	"os"

	tk "example/tallykeep"
)

func must[T any](response T, _ *http.Response, err error) T {
	if failure, ok := err.(*tk.GenericOpenAPIError); ok {
		log.Panic(err, string(failure.Body()))
	} else if err != nil {
		log.Panic(err)
	}
	return response
}

func check(kind string, cost any) tk.Check {
	check := tk.Check{Identifier: "carol", Cost: cost}
	check.SetType(kind)
	return check
}

func main() {
	config := tk.NewConfiguration()
	config.Servers = tk.ServerConfigurations{{URL: os.Getenv("TALLYKEEP_ENDPOINT")}}
	client := tk.NewAPIClient(config)
	limits, audit, admin := client.RateLimitsAPI, client.AuditLogAPI, client.OperatorsAPI
	ctx := context.WithValue(context.Background(), tk.ContextAccessToken, os.Getenv("TALLYKEEP_TOKEN"))

	tokens := tk.Limit{Requests: 5_000_000_000, Algorithm: tk.ALGORITHM_TOKEN_BUCKET.Ptr()}
	tokens.SetWindowMs(34_000_000_000)
	tokens.SetName("tokens")
	must(admin.PutPolicy(ctx, "llm").PutPolicyRequest(tk.PutPolicyRequest{Limits: tokens}).Execute())
	stored := must(admin.Policy(ctx, "llm").Execute()).Limits[0]
	fmt.Println("policy", stored.GetName(), stored.Requests, stored.GetAlgorithm())
	var seven tk.LimitChange
	seven.SetRequests(7)
	plan := tk.PutPlanRequest{Limits: map[string]tk.LimitChange{"tokens": seven}}
	must(admin.PutPlan(ctx, "llm", "small").PutPlanRequest(plan).Execute())
	change := tk.ChangeTermsRequest{Type: "llm", Identifier: "dave"}
	change.SetPlan("small")
	terms := must(limits.ChangeTerms(ctx).ChangeTermsRequest(change).Execute())
	fmt.Println("terms", terms.GetPlan(), terms.Limits[0].Requests)
	fmt.Println("listed", must(admin.ListTerms(ctx, "llm").Execute()).Identifiers[0].Identifier)

	free := must(limits.Check(ctx).Check(check("llm", 0)).Execute())
	fmt.Println("cost 0", free.Allowed, free.Remaining)
	reserve := tk.ReserveRequest{Checks: []tk.Check{check("llm", map[string]int64{"tokens": 4_000_000_000})}}
	reserved := must(limits.Reserve(ctx).ReserveRequest(reserve).Execute())
	fmt.Println("reserved", reserved.GetState(), reserved.Remaining)
	commit := limits.Commit(ctx, reserved.GetReservation()).CommitRequest(tk.CommitRequest{Cost: 3})
	fmt.Println("committed", must(commit.Execute()).State)

	closed := tk.Limit{Requests: 0}
	closed.SetWindowMs(60_000)
	closed.SetName("closed")
	one, never := tk.Reserve{Cost: map[string]int64{"tokens": 5}}, tk.Reserve{Config: closed}
	one.SetIdentifier("carol")
	one.SetType("llm")
	never.SetIdentifier("carol")
	several := tk.ReserveBatch{Reservations: []tk.Reserve{one, never}}
	held := must(limits.ReserveBatch(ctx).ReserveBatch(several).Execute()).Results
	for _, result := range held {
		fmt.Println("reserve", result.Status, result.HasReservation(), result.HasRetryAfterMs())
	}
	settlements := tk.SettleBatch{Settlements: []tk.Settlement{
		{Reservation: held[0].GetReservation(), Action: tk.SETTLEMENTACTION_COMMIT, Cost: map[string]int64{"tokens": 2}},
		{Reservation: held[0].GetReservation(), Action: tk.SETTLEMENTACTION_RELEASE},
	}}
	for _, result := range must(limits.SettleBatch(ctx).SettleBatch(settlements).Execute()).Results {
		fmt.Println("settle", result.Status, cmp.Or(result.GetCode(), "-"))
	}
	_, _, denied := limits.Check(ctx).Check(tk.Check{Identifier: "carol", Config: closed}).Execute()
	denial := denied.(*tk.GenericOpenAPIError).Model().(tk.Decision)
	fmt.Println("never", denial.Allowed, denial.HasRetryAfter())

	atomic := tk.CheckBatch{Checks: []tk.Check{check("llm", 1), check("upload", nil)}, Atomic: tk.PtrBool(true)}
	together := must(limits.CheckBatch(ctx).CheckBatch(atomic).Execute())
	fmt.Println("atomic", together.GetAllowed(), len(together.Results))
	each := tk.CheckBatch{Checks: []tk.Check{check("upload", 2), check("unknown", nil)}}
	for _, result := range must(limits.CheckBatch(ctx).CheckBatch(each).Execute()).Results {
		fmt.Println("item", result.Status, cmp.Or(result.GetCode(), "-"))
	}
	_, _, err := limits.Check(ctx).Check(check("unknown", nil)).Execute()
	fmt.Println("error", err.(*tk.GenericOpenAPIError).Model().(tk.Problem).Code)

	entries := tk.LogBatch{Entries: []tk.LogEntry{{Type: "t", Action: "a"}, {Type: "t"}}}
	for _, result := range must(audit.LogBatch(ctx).LogBatch(entries).Execute()).Results {
		fmt.Println("log", result.Status, cmp.Or(result.GetCode(), "-"))
	}
	fmt.Println("query", must(audit.Query(ctx).Query(tk.Query{UserId: "alice"}).Execute()).Entries[0].GetUserId())

	fmt.Println("object", must(admin.Objects(ctx).Binding("RATE_LIMITER").Prefix("llm:").Execute()).Objects[0].GetName())
	fmt.Println("cluster", must(admin.Cluster(ctx).Execute()).Nodes[0].Role)
	token := tk.TokenRequest{Name: "more", Scopes: []string{"check"}}
	fmt.Println("token", must(admin.CreateToken(ctx).TokenRequest(token).Execute()).Scopes[0])
}
