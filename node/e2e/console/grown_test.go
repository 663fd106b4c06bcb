//go:build long

package console

import (
	"context"
	"testing"

	"vmctl/packaging/lab"
)

// TestConsoleOfAGrownCluster uses the console of a node that has neither the guest nor its replica.
func TestConsoleOfAGrownCluster(t *testing.T) {
	binary, files, err := lab.BuildVmctlAndGuest(t.Context(), "../../..", t.TempDir())
	must(t, err)
	l, err := lab.NewWithNodes(context.Background(), binary, 4, t.Logf)
	must(t, err)
	t.Cleanup(func() { must(t, l.Close()) })
	for _, h := range l.Nodes() {
		must(t, h.WriteAgentConfig(noLoadAlarms))
	}
	must(t, l.FormGrownCluster(t.Context()))
	outsider := l.Node("d")
	u := &user{chromium: startChromium(t, l), Lab: l, t: t, files: files, origin: outsider.Addr + ":7443"}
	u.vmctl(l.A, "ha", "timing", "4s")
	_, err = l.A.CreateFirmwareGuest(t.Context(), "till", "--start", "--protection", "resume", "--replica-on", "b")
	must(t, err)
	u.setViewport(1440, 850, "light")
	u.navigate(u.loginLink(outsider))
	u.awaitElement("[data-guest=till][data-host=a]", "Replica on b: ready to resume")
	u.click("[data-plug=a]", "")
	u.awaitElement("[data-fate=resumes]", "till resumes on b")
	u.checkPage("cluster")

	u.click("[data-guest=till]", "")
	u.click("button", "Migrate")
	u.waitUntil(`(e => e && (e.value = 'c') && e.dispatchEvent(new Event('input', {bubbles: true})))(document.querySelector('dialog [name=to]'))`)
	u.awaitElement("dialog pre", "vmctl migrate till --to c")
	u.click("dialog button.primary", "Migrate")
	u.awaitElement(".job", "Migrated to c")
	u.click("nav a", "Cluster")
	u.awaitElement("[data-guest=till][data-host=c]", "running")
	for _, browserError := range u.browserErrors() {
		t.Error(browserError)
	}
}
