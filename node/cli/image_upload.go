package cli

import (
	"fmt"
	"io"
	"os"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"
)

func imageUploadCommand() *cli.Command {
	return &cli.Command{
		Name: "upload", Usage: "copy an ISO image, disk image or export file to a node, and print its path there", ArgsUsage: "FILE",
		Description: "Example:\n   vmctl --remote leeds vm cdrom till \"$(vmctl --remote leeds image upload tools.iso)\"",
		Action:      imageUpload,
	}
}

func imageUpload(c *cli.Context) error {
	args, err := exactArgs(c, "FILE")
	if err != nil {
		return err
	}
	info, err := os.Stat(args[0])
	if err != nil || !info.Mode().IsRegular() {
		return usageErrorf(c, "%s is not a file on this machine", args[0])
	}
	file, err := os.Open(args[0])
	if err != nil {
		return usageErrorf(c, "%v", err)
	}
	defer file.Close()
	meter := &uploadMeter{line: newProgressLine(c), total: info.Size()}
	image, err := agentClient(c).UploadImage(c.Context, info.Name(), info.Size(), io.TeeReader(file, meter))
	if meter.line.Clear(); err != nil {
		return err
	}
	return printResult(c, image, func(w *tabwriter.Writer) { fmt.Fprintln(w, image.Path) })
}

type uploadMeter struct {
	line        *progressLine
	sent, total int64
	shownAt     time.Time
}

func (m *uploadMeter) Write(p []byte) (int, error) {
	if m.sent += int64(len(p)); time.Since(m.shownAt) > time.Second/4 {
		m.line.Set("uploading: " + formatBytes(m.sent) + " of " + formatBytes(m.total))
		m.shownAt = time.Now()
	}
	return len(p), nil
}
