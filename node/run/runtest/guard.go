package runtest

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"vmctl/vm/guard"
)

// RunTestsOrActAsGuard runs a package's tests, or acts as a guard when the test binary is started
// as one.
func RunTestsOrActAsGuard(m *testing.M) {
	if len(os.Args) == 3 && os.Args[1] == "guard" {
		if err := guard.Main(context.Background(), os.Args[2], slog.New(slog.DiscardHandler)); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	os.Exit(m.Run())
}

// StartGuard starts a guard that supervises an idle dummy process until the test ends.
func StartGuard(t *testing.T, launch guard.LaunchConfig) *guard.Client {
	t.Helper()
	exe, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	launch.Guest, launch.Argv = guard.GuestIdentity{Name: "web", UUID: "u"}, []string{"sleep", "600"}
	var session guard.SetsidLauncher
	client, err := guard.Start(t.Context(), exe, launch, &session)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = client.KillQEMUDirectly()
		_ = client.Close()
		session.WaitForChildren()
	})
	return client
}

// ShortTempDir creates a temporary directory with a path short enough for Unix sockets, and returns a
// function that builds paths in it.
func ShortTempDir(t *testing.T) (path func(name string) string) {
	t.Helper()
	dir, err := os.MkdirTemp("", "g")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return func(name string) string { return filepath.Join(dir, name) }
}
