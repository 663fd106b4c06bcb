package cli

import (
	"encoding/json"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/version"
)

func TestAliases(t *testing.T) {
	for alias, usual := range map[string]string{
		"vm list": "vm ls", "vm delete web": "vm rm web", "vm restart web": "vm reboot web", "cluster rm b": "cluster remove b",
		"backup target remove nas": "backup target rm nas", "console delete anna": "console rm anna",
		"vm show web -o json": "vm show web --output json", "--json vm show web": "vm show web --output json",
	} {
		outcome := func(line string) string {
			agent := startFakeAgent(t, nil)
			code, stdout, stderr := run("", strings.Fields(line)...)
			return fmt.Sprint(code, stdout, stderr, agent.calls)
		}
		if got := outcome(alias); got != outcome(usual) || !strings.Contains(got, "/v1/") {
			t.Errorf("vmctl %s: %s", alias, got)
		}
	}
}

func TestVerbIsNoNewName(t *testing.T) {
	t.Chdir(t.TempDir())
	agent := startFakeAgent(t, struct{}{})
	for _, line := range []string{
		"console token ls", "console token List --role admin", "console token create ci", "console user rm", "dr accept status",
		"cluster init help", "vm create help -o json",
	} {
		expectUsageError(t, line, "put -- before it")
	}
	if len(agent.calls) > 0 {
		t.Errorf("the refused commands have called %v", agent.calls)
	}

	for _, line := range []string{
		"console token -- ls", "console token status --role viewer", "console rm ls", "vm create list", "vm create help --memory 1G",
		"vm rename web show", "vm start help",
	} {
		if code, _, stderr := run("", strings.Fields(line)...); code != 0 {
			t.Errorf("vmctl %s: %s", line, stderr)
		}
	}
}

// expectWords runs a command that must succeed, and looks for want in its output, whatever the spacing.
func expectWords(t *testing.T, line, want string) {
	t.Helper()
	code, stdout, stderr := run("", strings.Fields(line)...)
	if code != 0 || !strings.Contains(strings.Join(strings.Fields(stdout), " "), want) {
		t.Errorf("vmctl %s: exit code %d, %s%s; want %s", line, code, stdout, stderr, want)
	}
}

func TestVersionCommand(t *testing.T) {
	t.Setenv("VMCTL_SOCKET", filepath.Join(t.TempDir(), "none"))
	expectWords(t, "version", "vmctl version "+version.String())

	startFakeAgent(t, api.Status{Node: api.Node{Name: "a", Version: "0.4.0"}})
	expectWords(t, "version -o json", `"agent_version": "0.4.0"`)
}

func TestNodeList(t *testing.T) {
	status := api.Status{Node: api.Node{Name: "a", CPUs: 4, MemoryBytes: 1 << 30, Version: "1"}, VMs: []api.VM{exampleVM}}
	startFakeAgent(t, status)
	expectWords(t, "node ls", "a - yes (this node) 1 4 1.0 GiB 1")

	status.Cluster = &api.Cluster{Members: []api.Member{{Name: "a"}, {Name: "b", Addr: "b:7440", State: api.MemberDown}}}
	startFakeAgent(t, status)
	expectWords(t, "node ls", "b b:7440 NO, shut down 0")
}

func TestTailOfALog(t *testing.T) {
	serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { fmt.Fprintln(w, "tail", r.FormValue("tail")) }), nil)
	if _, stdout, stderr := run("", "vm", "logs", "web", "-n", "2"); stdout != "tail 2\n" {
		t.Errorf("%q, %s", stdout, stderr)
	}
	expectUsageError(t, "vm logs web --tail -1", "below zero")
}

func TestSeveralGuests(t *testing.T) {
	vms := []api.VM{
		{Name: "web", UUID: "web", Run: true, Spec: map[string]any{"recovery": map[string]any{"after": []string{"db"}}}},
		{Name: "db", UUID: "db", Run: true},
		{Name: "busy", UUID: "busy", Run: true},
		{Name: "off", UUID: "off", State: "stopped"},
	}
	acted := make(chan string, len(vms))
	serveGuest := func(w http.ResponseWriter, r *http.Request) {
		name := r.PathValue("vm")
		i := slices.IndexFunc(vms, func(v api.VM) bool { return v.Name == name })
		if r.Method == http.MethodPost {
			acted <- name
		}
		if i < 0 || (r.Method == http.MethodPost && name == "busy") {
			w.WriteHeader(http.StatusConflict)
			return
		}
		_ = json.NewEncoder(w).Encode(vms[i])
	}
	mux := http.NewServeMux()
	mux.Handle("/v1/vms", &fakeAgent{answer: vms, status: http.StatusOK})
	mux.HandleFunc("/v1/vms/{vm}", serveGuest)
	mux.HandleFunc("/v1/vms/{vm}/{verb}", serveGuest)
	serveAgent(t, mux, nil)

	for line, want := range map[string]string{ // the exit code, and the guests acted on
		"reboot web db web": "0 db web", "stop db web off": "0 web db", "start web off": "0 off", "stop web typo": "1",
		"stop --all": "1 busy web db", "stop web --all": "2", "stop web ''": "2", "stop --all=false": "2",
	} {
		code, _, stderr := run("", splitArgs("vm "+line)...)
		got := fmt.Sprint(code)
		for len(acted) > 0 {
			got += " " + <-acted
		}
		if got != want {
			t.Errorf("vm %s: got %s, want %s: %s", line, got, want, stderr)
		}
	}
}

func TestExecPassesEverythingThrough(t *testing.T) {
	for inGuest, want := range map[int64]int{0: 0, 7: 7, 256: 255, -1073741819: 255} {
		agent := startFakeAgent(t, api.ExecResult{ExitCode: inGuest, StdoutBase64: "/wA=", StderrBase64: "ZXJy"})
		code, stdout, stderr := run("in", "vm", "exec", "web", "-i", "--", "ls", "--help", " a,b\n", "", "--", "-o")
		if code != want || stdout != "\xff\x00" || stderr != "err" {
			t.Errorf("exit code %d in the guest: %d, %q, %q", inGuest, code, stdout, stderr)
		}
		if !strings.Contains(agent.body, `["ls","--help"," a,b\n","","--","-o"],"stdin_base64":"aW4="`) {
			t.Errorf("sent %s", agent.body)
		}
	}

	expectUsageError(t, "vm exec web", "COMMAND is missing")
	expectUsageError(t, "vm exec web ls -l", "put -- before")
	if code, _, _ := run(strings.Repeat("x", api.MaxExecStdin+1), "vm", "exec", "web", "-i", "cat"); code != exitCodes[api.Usage] {
		t.Errorf("too much input: exit code %d", code)
	}
}
