package cli

import (
	"context"
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
)

// fakeGatekeeper records the web console requests that reach the agent.
type fakeGatekeeper struct {
	api.AccessManager
	options  chan api.ConsoleOptions
	accounts chan api.Account
}

func (k fakeGatekeeper) Enable(_ context.Context, o api.ConsoleOptions) (api.ConsoleLink, error) {
	k.options <- o
	return api.ConsoleLink{URL: "https://a:7443/#link=ONCE", Fingerprint: "AB:CD"}, nil
}

func (fakeGatekeeper) Disable(context.Context) error { return nil }

func (fakeGatekeeper) Accounts() ([]api.Account, error) {
	end := &api.Time{Time: time.Date(2030, 1, 2, 3, 4, 5, 0, time.Local)}
	return []api.Account{{Name: "anna", User: true, Role: api.Operate}, {Name: "robot", Role: api.Look, Expires: end}}, nil
}

func (k fakeGatekeeper) SetAccount(a api.Account) (api.Account, error) {
	k.accounts <- a
	if a.Secret = ""; !a.User {
		a.Secret = "vmctl_SECRET"
	}
	return a, nil
}

func (fakeGatekeeper) RemoveAccount(a api.Account) error {
	name := a.Name
	if name != "anna" {
		return api.Errorf(api.NotFound, "no user or token is named %q", name)
	}
	return nil
}

// guestlessRouter is the router of a node without guests.
type guestlessRouter struct{ api.Router }

func (guestlessRouter) GuestName(text string) string { return text }

// serveAccess starts an agent that serves only the routes of access.
func serveAccess(t *testing.T, access api.AccessManager) {
	adopted := make(chan struct{})
	close(adopted)
	backend := &api.Backend{Access: access, Router: guestlessRouter{}, Jobs: new(api.JobList), Adopted: adopted, Log: slog.New(slog.DiscardHandler)}
	serveAgent(t, backend.Handler(), nil)
}

type consoleResult struct {
	out, stderr string
	err         error
}

// startConsoleAgent starts a fake agent and returns a function that runs `vmctl console` with the
// given arguments and standard input.
func startConsoleAgent(t *testing.T) (fakeGatekeeper, func(args, input string) consoleResult) {
	k := fakeGatekeeper{options: make(chan api.ConsoleOptions, 9), accounts: make(chan api.Account, 9)}
	serveAccess(t, k)
	return k, func(args, input string) consoleResult {
		var out, errOut strings.Builder
		err := newApp(strings.NewReader(input), &out, &errOut).RunContext(t.Context(), strings.Fields("vmctl console "+args))
		return consoleResult{out.String(), errOut.String(), err}
	}
}

func TestWebConsoleEnable(t *testing.T) {
	k, run := startConsoleAgent(t)
	got := run("enable --listen :8443 --certificate site.pem", "")
	if got.err != nil || got.out != "https://a:7443/#link=ONCE\n" || !strings.Contains(got.stderr, "AB:CD") {
		t.Fatalf("%+v", got)
	}
	cwd, _ := os.Getwd()
	if received := <-k.options; received != (api.ConsoleOptions{Listen: ":8443", Certificate: filepath.Join(cwd, "site.pem")}) {
		t.Errorf("requested %+v", received)
	}

	if got := run("enable --certificate=", ""); got.err != nil {
		t.Fatalf("%+v", got)
	}
	if received := <-k.options; received != (api.ConsoleOptions{SelfSigned: true}) {
		t.Errorf("requested %+v", received)
	}
}

func TestWebConsoleAccounts(t *testing.T) {
	k, run := startConsoleAgent(t)
	if got := run("token --role operator --expire 2d robot", ""); got.err != nil || got.out != "vmctl_SECRET\n" {
		t.Fatalf("%+v", got)
	}
	if a := <-k.accounts; a.User || a.Role != api.Operate || time.Until(a.Expires.Time).Round(time.Hour) != 48*time.Hour {
		t.Errorf("requested %+v", a)
	}
	if got := run("user --role viewer anna", " with spaces \r\n"); got.err != nil || got.out != "anna has the role viewer\n" {
		t.Fatalf("%+v", got)
	}
	if a := <-k.accounts; !a.User || a.Secret != " with spaces " || a.Expires != nil {
		t.Errorf("requested %+v", a)
	}
}

func TestWebConsoleOutput(t *testing.T) {
	k, run := startConsoleAgent(t)
	for args, want := range map[string]string{
		"ls":      "NAME KIND ROLE EXPIRES anna user operator never robot token viewer 2030-01-02 03:04:05",
		"rm anna": "anna removed", "disable": "the console of this node is off",
	} {
		if got := run(args, ""); got.err != nil || strings.Join(strings.Fields(got.out), " ") != want {
			t.Errorf("%s: %+v", args, got)
		}
	}
	for args, code := range map[string]api.Code{
		"rm bert": api.NotFound, "token": api.Usage, "token --expire soon robot": api.Usage, "token --expire 0s robot": api.Usage, "enable more": api.Usage,
		"token --role root robot": api.Usage,
	} {
		if got := run(args, ""); got.err == nil || api.AsError(got.err).Code != code || got.out != "" {
			t.Errorf("%s: %+v", args, got)
		}
	}
	if len(k.accounts)+len(k.options) > 0 {
		t.Error("an invalid request reached the agent")
	}
	var document struct{ Paths map[string]any }
	if err := json.Unmarshal([]byte(run("openapi", "").out), &document); err != nil || document.Paths["/v1/accounts"] == nil {
		t.Errorf("the API description: %v", err)
	}
}
