//go:build long

package console

import (
	"flag"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"time"

	"vmctl/packaging/lab"
)

var readmeHistory = flag.Duration("console.readme", 0, "instead of testing, record this much load history and write docs/images/console*.png")

// takeReadmePicture runs a guest of each protection level under a changing load, and writes the start
// page to path. A guest's page goes beside it.
func (u *user) takeReadmePicture(history time.Duration, path string) {
	ctx := u.t.Context()
	u.formPair()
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
	u.vmctl(u.A, "vm", "set", "till", "--durable") // the default, which the lab turns off
	for began := time.Now(); time.Since(began) < history; time.Sleep(5 * time.Second) {
		for i, guest := range guests {
			wave := math.Sin(time.Since(began).Minutes()/3 + float64(i)) // a period of 19 minutes
			_, err := guest.Run(ctx, fmt.Sprintf("dd if=/dev/urandom of=/run/load bs=1M count=%d", int(7+6*wave)))
			must(u.t, err)
		}
	}
	u.openConsoleOf(u.B)
	u.awaitElement(".verdict", "3 of 3 protected guests will fail over")
	u.awaitElement("h1", "Healthy")
	u.awaitElement(".meter b", "%")
	u.awaitNoElement(".meter b", "–")
	u.writePicture(path, ".verdict + section") // the graphs below it take an hour to fill

	u.openPage("guests/till/settings")
	u.awaitElement("[data-card=Protection] dd", "Resume")
	u.awaitElement(".badge", "ready to resume")
	u.writePicture(filepath.Join(filepath.Dir(path), "console-guest.png"), ".beside")
}

// writePicture writes the page from its top to the end of the element that selector matches.
func (u *user) writePicture(path, selector string) {
	const width, margin = 1280, 16
	u.setViewport(width, 850, "light")

	var bottom int
	must(u.t, u.eval("Math.ceil("+findScript(selector, "")+".getBoundingClientRect().bottom)", &bottom))
	u.mustCall("Emulation.setScrollbarsHidden", object{"hidden": true})
	u.setViewport(width, bottom+margin, "light")

	var shot struct{ Data []byte }
	must(u.t, u.call("Page.captureScreenshot", object{}, &shot))
	must(u.t, os.WriteFile(path, shot.Data, 0o644))
}
