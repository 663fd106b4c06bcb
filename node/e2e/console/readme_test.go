//go:build long

package console

import (
	"flag"
	"fmt"
	"math"
	"os"
	"time"

	"vmctl/packaging/lab"
)

var readmeHistory = flag.Duration("console.readme", 0, "instead of testing, record this much load history and write docs/images/console.png")

// takeReadmePicture runs a guest of each protection level under a changing load, and writes the start
// page to path. The graphs show the last hour, so only a history of that length fills them.
func (u *user) takeReadmePicture(history time.Duration, path string) {
	ctx := u.t.Context()
	must(u.t, u.FormCluster(ctx))
	u.vmctl(u.B, "ha", "timing", "4s")
	var guests []*lab.SerialShellGuest
	for i, guest := range []struct {
		on          *lab.Host
		name, level string
	}{{u.A, "till", "resume"}, {u.B, "orders", "ft"}, {u.B, "stock", "restart"}, {u.A, "kiosk", "none"}} {
		started, err := lab.StartSerialShellGuest(ctx, guest.on, guest.name, fmt.Sprintf("10.77.0.%d", 50+i), u.files,
			"--disk", "image="+u.files.Disk, "--protection", guest.level)
		must(u.t, err)
		guests = append(guests, started)
	}
	for began := time.Now(); time.Since(began) < history; time.Sleep(5 * time.Second) {
		for i, guest := range guests {
			wave := math.Sin(time.Since(began).Minutes()/3 + float64(i)) // a period of 19 minutes
			_, err := guest.Run(ctx, fmt.Sprintf("dd if=/dev/urandom of=/run/load bs=1M count=%d", int(7+6*wave)))
			must(u.t, err)
		}
	}
	u.origin = u.B.Addr + ":7443"
	u.setViewport(1440, 850, "light")
	u.navigate(u.loginLink(u.B))
	u.awaitElement(".verdict", "3 of 3 protected guests will fail over")
	u.awaitElement("h1", "Healthy")
	u.waitUntil(`document.querySelectorAll('.graph .line:not(.dot)').length >= 6`) // three graphs of two hosts
	u.awaitNoElement(".meter b", "–")
	var height int
	must(u.t, u.eval("document.documentElement.scrollHeight", &height))
	u.setViewport(1440, height, "light")
	var shot struct{ Data []byte }
	must(u.t, u.call("Page.captureScreenshot", object{}, &shot))
	must(u.t, os.WriteFile(path, shot.Data, 0o644))
}
