package cli

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/urfave/cli/v2"

	"vmctl/ha/golden"
	"vmctl/node/api"
	"vmctl/node/remote"
)

// TestReleasedCommands covers the commands and flags under all their names, their variables, and the exit codes.
func TestReleasedCommands(t *testing.T) {
	app := newApp(nil, nil, nil)
	lines := describeCommand("vmctl", app.Flags, app.Commands)
	for class, code := range exitCodes {
		lines = append(lines, fmt.Sprintf("exit code %d: %s", code, class))
	}
	golden.KeepsReleased(t, "released-commands.txt", lines)
}

func describeCommand(path string, flags []cli.Flag, commands []*cli.Command) []string {
	lines := []string{path}
	for _, flag := range flags {
		details := flag.(cli.DocGenerationFlag)
		for _, name := range flag.Names() {
			lines = append(lines, path+" --"+name+ifElse(details.TakesValue(), " VALUE", ""))
		}
		for _, variable := range details.GetEnvVars() {
			lines = append(lines, path+" $"+variable)
		}
	}

	for _, command := range commands {
		for _, name := range command.Names() {
			lines = append(lines, describeCommand(path+" "+name, command.Flags, command.Subcommands)...)
		}
	}
	return lines
}

// TestReleasedSiteMetrics covers the metrics of `vmctl status --all-remotes`.
func TestReleasedSiteMetrics(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	status := api.Status{Node: api.Node{Version: "1"}, VMs: []api.VM{{Backup: &api.GuestBackup{AgeSeconds: new(1.0)}}}}
	server := httptest.NewTLSServer(&fakeAgent{status: http.StatusOK, answer: status})
	defer server.Close()

	remotes, err := remote.UserStore()
	if err != nil {
		t.Fatal(err)
	}
	err = remotes.Put(remote.Site{Name: "leeds", Token: "token", Hosts: []remote.Host{{URL: server.URL, Pin: api.KeyPin(server.Certificate())}}})
	if err != nil {
		t.Fatal(err)
	}

	file := filepath.Join(t.TempDir(), "sites.prom")
	_, _, stderr := run("", "status", "--all-remotes", "--metrics-file", file)
	metrics, err := os.ReadFile(file)
	if err != nil {
		t.Fatalf("%v: %s", err, stderr)
	}
	golden.KeepsReleased(t, "released-metrics.txt", regexp.MustCompile(`(?m)^vmctl_\S+`).FindAllString(string(metrics), -1))
}
