package cli

import (
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"
	"go.yaml.in/yaml/v4"

	"vmctl/node/api"
	"vmctl/vm/parse"
	"vmctl/vm/redact"
)

func imageCommand() *cli.Command {
	return commandGroup("image", "upload, list and remove the images on a node", imageUploadCommand(),
		&cli.Command{
			Name: "ls", Usage: "list the images, whose names work on every node", Action: imageList,
			Flags: []cli.Flag{&cli.StringFlag{
				Name: "nodes", Usage: "list the images of all nodes, or only this node's: `all|local`", DefaultText: "all; local with --node or --output json",
			}},
		},
		&cli.Command{
			Name: "rm", Usage: "remove an image; guests created from it are not affected", ArgsUsage: "NAME", Action: imageRemove,
			Flags: []cli.Flag{&cli.StringFlag{Name: "nodes", Usage: "remove it from all nodes, or only from this one: `all|local`", DefaultText: "local"}},
		},
	)
}

func imageRemove(c *cli.Context) error {
	args, err := exactArgs(c, "NAME")
	if err != nil {
		return err
	}
	allNodes, err := selectsAllNodes(c, false)
	if err != nil {
		return err
	}

	name := args[0]
	err = agentClient(c).RemoveImage(c.Context, name)
	if err != nil && api.AsError(err).Code != api.NotFound {
		return err
	}

	if allNodes {
		warnOfUnreachableNodes(c, "nothing is removed there")
	}
	nodes, listErr := nodesWithImage(c, name)
	switch {
	case allNodes && listErr != nil:
		err = listErr
	case allNodes && len(nodes) > 0:
		err = removeImageFrom(c, nodes, name)
	case len(nodes) > 0:
		printWarnings(c, fmt.Sprintf("%s is still on %s; --nodes all removes it there", name, strings.Join(nodes, ", ")))
	}
	if err != nil {
		return err
	}
	return printResult(c, struct{}{}, func(w *tabwriter.Writer) { fmt.Fprintf(w, "%s removed\n", name) })
}

func nodesWithImage(c *cli.Context, nameOrURL string) (nodes []string, _ error) {
	images, err := agentClient(c).AllImages(c.Context)
	for _, image := range images {
		if (image.Name == nameOrURL || image.URL == nameOrURL) && !slices.Contains(nodes, image.Node) {
			nodes = append(nodes, image.Node)
		}
	}
	return nodes, err
}

func removeImageFrom(c *cli.Context, nodes []string, name string) error {
	for _, node := range nodes {
		agent, err := agentClient(c).OnNode(c.Context, node)
		if err != nil {
			return err
		}
		if err := agent.RemoveImage(c.Context, name); err != nil {
			return err
		}
	}
	return nil
}

// imagePath is absPath for an image. For a bare name, it lets the command's calls fall back to the image of that name.
func imagePath(c *cli.Context, file string) string {
	path := absPath(file)
	if api.IsImageName(file) {
		c.Context = api.WithImageFallback(c.Context, path)
	}
	return path
}

// allowDiskImageNames applies imagePath to the image= option of each disk.
func allowDiskImageNames(c *cli.Context, disks ...string) {
	for option := range strings.SplitSeq(strings.Join(disks, ","), ",") {
		if key, file, _ := strings.Cut(option, "="); parse.Trim(key) == "image" {
			imagePath(c, trimmed(file))
		}
	}
}

func imageList(c *cli.Context) error {
	if _, err := exactArgs(c); err != nil {
		return err
	}
	allNodes, err := selectsAllNodes(c, !isJSONOutput(c) && c.String("node") == "")
	if err != nil {
		return err
	}

	list := agentClient(c).Images
	if allNodes {
		list = agentClient(c).AllImages
	}
	images, err := list(c.Context)
	if err != nil {
		return err
	}
	if allNodes {
		warnOfUnreachableNodes(c, "its images are not listed")
	}
	return printResult(c, images, func(w *tabwriter.Writer) {
		if len(images) == 0 {
			fmt.Fprintln(w, "no images yet; `vmctl vm create NAME --image https://...` downloads one")
			return
		}
		fmt.Fprintln(w, "NAME\tSIZE\tFETCHED\tCHECKED\tFROM"+ifElse(images[0].Node == "", "", "\tNODE")+"\tPATH")
		for _, i := range images {
			checked := ifElse(i.Checksum != "", "yes", "no checksum")
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s%s\t%s\n", i.Name, formatBytes(i.Bytes), i.Fetched.Local().Format(time.DateTime), checked,
				redact.URL(i.URL), ifElse(i.Node == "", "", "\t"+i.Node), i.Path)
		}
	})
}

// isHTTPURL reports whether image is an HTTP or HTTPS URL, which must be downloaded.
func isHTTPURL(image string) bool {
	return strings.HasPrefix(image, "https://") || strings.HasPrefix(image, "http://")
}

// downloadSpecImages asks the agent to download each image that the spec gives as a URL, and
// returns the spec with local paths instead. The checksum applies to the first download.
func downloadSpecImages(c *cli.Context, spec []byte, checksum string) ([]byte, error) {
	document, err := parse.OnlyDocument(spec)
	if err != nil { // the agent reports the syntax error
		return spec, nil
	}
	fetched := false
	for _, image := range diskImageNodes(document) {
		if !isHTTPURL(image.Value) {
			continue
		}
		path, err := downloadImage(c, api.ImageOptions{URL: image.Value, Checksum: checksum})
		if err != nil {
			return nil, err
		}
		image.Value, checksum, fetched = path, "", true
	}
	if checksum != "" {
		return nil, usageErrorf(c, "--checksum applies only to an image that is downloaded, and there is none")
	}
	if !fetched {
		return spec, nil
	}
	return yaml.Marshal(document.Root())
}

// diskImageNodes returns the YAML nodes that hold the image of each disk in a spec.
func diskImageNodes(spec parse.Document) (images []*yaml.Node) {
	for _, disk := range spec.Field("disks").Items() {
		if image := disk.Field("image").Root(); image.Kind == yaml.ScalarNode {
			images = append(images, image)
		}
	}
	return images
}

// downloadImage asks the agent to download a file, shows the progress, and returns the file's path
// on the node.
func downloadImage(c *cli.Context, options api.ImageOptions) (path string, err error) {
	live := newProgressLine(c)
	began, first := time.Now(), int64(-1)
	work, err := agentClient(c).FetchImage(c.Context, options, func(w api.ImageDownloadProgress) error {
		if first < 0 {
			first = w.DoneBytes
		}
		text := "downloading the image: " + formatBytes(w.DoneBytes)
		if w.TotalBytes > 0 {
			text += fmt.Sprintf(" of %s, %.0f %%", formatBytes(w.TotalBytes), 100*float64(w.DoneBytes)/float64(w.TotalBytes))
		}
		if rate := float64(w.DoneBytes-first) / time.Since(began).Seconds(); rate > 0 && w.TotalBytes > w.DoneBytes {
			text += remainingText(float64(w.TotalBytes-w.DoneBytes) / rate)
		}
		live.Set(text)
		return nil
	})
	live.Clear()
	if err != nil {
		return "", err
	}
	if work.Image.Checksum == "" {
		printWarnings(c, fmt.Sprintf("%s was not checked, because its server publishes no checksum for it; give one with --checksum", work.Image.Name))
	}
	return work.Image.Path, nil
}

func imageUploadCommand() *cli.Command {
	return &cli.Command{
		Name: "upload", Usage: "copy an ISO image, disk image or export file to a node, and print its path there", ArgsUsage: "FILE",
		Action: imageUpload,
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
