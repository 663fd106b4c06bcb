package guard

import (
	"context"
	"fmt"
	"os"
	"testing"
)

// noLogLauncher starts guards without redirecting their output to the guest's log, as systemd does.
type noLogLauncher struct{ *SetsidLauncher }

func (w noLogLauncher) Launch(_ context.Context, exe, config string, _ LaunchConfig) (<-chan struct{}, error) {
	return w.StartDetached(os.DevNull, exe, "guard", config)
}

func TestGuardOpensItsLog(t *testing.T) {
	b := newFixture(t)
	client, err := Start(t.Context(), b.exe, b.launch, noLogLauncher{&b.launcher})
	if err != nil {
		t.Fatal(err)
	}
	b.clients = append(b.clients, client)
	status, err := client.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, fd := range []int{1, 2} {
		if path, err := os.Readlink(fmt.Sprintf("/proc/%d/fd/%d", status.GuardPID, fd)); path != b.launch.LogPath {
			t.Errorf("descriptor %d of the guard is %s: %v", fd, path, err)
		}
	}
}
