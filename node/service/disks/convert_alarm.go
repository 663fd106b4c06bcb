package disks

import (
	"fmt"
	"regexp"
	"strings"

	"vmctl/node/events"
	"vmctl/node/guest"
)

// alarmQcow2OnSATA is raised if a guest's QEMU cannot flush a SATA disk in qcow2 format after each write: while the guest runs,
// or if the disk does not become raw by itself.
const alarmQcow2OnSATA = "qcow2-on-sata"

// unsafeImage is what decides the advice about a SATA disk in qcow2 format.
type unsafeImage struct {
	guest, disk string
	destination string // the pool or directory that holds it
	isStreaming bool
	isUserFile  bool
	failure     error // of the last conversion
}

// UpdateAlarms raises or clears alarmQcow2OnSATA for each guest. It reads no file.
func (c *Converter) UpdateAlarms() {
	texts := map[string]string{} // by name, which a guest of another node may have too
	for _, g := range c.mover.Guests.List() {
		if g.State().CheckedForLeftoverQEMU() || !g.IsOwner() { // until then, a running guest looks stopped
			texts[g.Name()] += c.alarmText(g)
		}
	}

	for name, text := range texts {
		c.mover.Alarms.RaiseOrClear(alarmQcow2OnSATA, name, text != "", text)
	}
}

func (c *Converter) alarmText(g *guest.Guest) string {
	disks := qcow2Disks(g)
	if len(disks) == 0 || c.mover.canFlushWrites(g) {
		return ""
	}

	var texts []string
	for _, d := range disks {
		path := g.DiskFile(d).Path
		image := unsafeImage{
			guest: g.Name(), disk: d.Name, destination: c.destinationOf(path),
			isStreaming: g.State().Record().InstantRestore != nil, isUserFile: path == d.Path, failure: c.failureOf(path).err,
		}
		if g.IsRunning() || image.isUserFile || image.failure != nil {
			texts = append(texts, image.risk()+"; "+image.remedy())
		}
	}
	return strings.Join(texts, "; ")
}

func (u unsafeImage) risk() string {
	return fmt.Sprintf("a power cut of this host can lose what %s commits to disk %s, a qcow2 image on SATA", u.guest, u.disk)
}

func (u unsafeImage) remedy() string {
	command := fmt.Sprintf("vmctl vm disk move %s %s %s --format raw", u.guest, u.disk, shellWord(u.destination))
	switch {
	case u.isStreaming:
		return "vmctl converts it to raw as soon as the disks have been streamed"
	case u.isUserFile:
		return "`" + command + "` switches to a raw copy, and leaves your file in place"
	case u.failure != nil:
		return "its conversion to raw has failed and will be retried: " + events.JoinLines(u.failure.Error())
	}
	return "vmctl is converting it to raw; if backups keep interrupting that, run `" + command + "`"
}

var plainWord = regexp.MustCompile(`^[\w./:@+-]+$`)

func shellWord(text string) string {
	if plainWord.MatchString(text) {
		return text
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}
