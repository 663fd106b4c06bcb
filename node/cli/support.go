package cli

import (
	"archive/tar"
	"cmp"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"slices"
	"text/tabwriter"
	"time"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/node/support"
	"vmctl/node/version"
)

func supportCommand() *cli.Command {
	return &cli.Command{
		Name: "support", Usage: "write the diagnostics of all hosts to one archive for a bug report", ArgsUsage: "[FILE]",
		Description: "The archive is a .tar.gz of text files: status, events, configuration, guest specs, the logs of\n" +
			"the agent, QEMU and the kernel, and the host's network and storage. It has names and addresses,\n" +
			"but no passwords, keys, tokens, cloud-init data, serial logs, or guest disks or memory.",
		Action: writeSupportArchive,
	}
}

func writeSupportArchive(c *cli.Context) (err error) {
	name, err := optionalArg(c, "FILE")
	if err != nil {
		return err
	}
	root := "vmctl-support-" + time.Now().Format("20060102-150405")
	name = cmp.Or(name, root+".tar.gz")
	file, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, os.ErrExist) {
		return api.Errorf(api.Conflict, "write the archive: %s already exists", name)
	} else if err != nil {
		return api.Errorf(api.Usage, "write the archive: %v", err)
	}
	reports, warnings, err := collectSupportReports(c)
	if err == nil {
		err = writeTarGz(file, root, reports)
	}
	if err = cmp.Or(err, file.Close()); err != nil {
		_ = os.Remove(name)
		return err
	}
	printWarnings(c, warnings...)
	result := map[string]any{"file": name, "nodes": slices.Sorted(maps.Keys(reports)), "warnings": append([]string{}, warnings...)}
	return printResult(c, result, func(w *tabwriter.Writer) { fmt.Fprintln(w, name) })
}

// collectSupportReports returns a report for each node. A dead agent is the usual reason for a bug report, so it
// is only a warning.
func collectSupportReports(c *cli.Context) (reports map[string]support.Report, warnings []string, _ error) {
	ctx, cancel := context.WithTimeout(c.Context, 3*time.Minute)
	defer cancel()
	status, err := agentClient(c).HA(ctx)
	if err != nil && isElsewhere(c) {
		return nil, nil, err
	}
	if err != nil {
		report := support.OfHost(c.Context)
		report["error.txt"] = fmt.Sprintf("vmctl %s: %v\n", version.String(), err)
		report.Redact(nil)
		return map[string]support.Report{"this-host": report}, []string{"the archive has only this host's logs: " + api.AsError(err).Message}, c.Context.Err()
	}
	reports = map[string]support.Report{status.Node: nil}
	if status.Peer != nil {
		reports[status.Peer.Name] = nil
	}
	for _, peer := range status.Peers {
		reports[peer.Name] = nil
	}
	for node := range reports {
		var report api.SupportReport
		agent, err := agentClient(c).OnNode(ctx, node)
		if err == nil {
			report, err = agent.SupportReport(ctx)
		}
		if reports[node] = report.Files; err != nil {
			reports[node] = support.Report{"error.txt": err.Error() + "\n"}
			warnings = append(warnings, fmt.Sprintf("node %s is missing from the archive: %s", node, api.AsError(err).Message))
			if len(warnings) == len(reports) {
				return nil, nil, err
			}
		}
	}
	return reports, warnings, c.Context.Err()
}

func writeTarGz(w io.Writer, root string, reports map[string]support.Report) error {
	compressed := gzip.NewWriter(w)
	archive := tar.NewWriter(compressed)
	for _, node := range slices.Sorted(maps.Keys(reports)) {
		for _, name := range slices.Sorted(maps.Keys(reports[node])) {
			content := reports[node][name]
			header := &tar.Header{Name: root + path.Join("/", node, name), Mode: 0o600, Size: int64(len(content)), ModTime: time.Now().Truncate(time.Second)}
			if err := archive.WriteHeader(header); err != nil {
				return err
			}
			if _, err := io.WriteString(archive, content); err != nil {
				return err
			}
		}
	}
	return errors.Join(archive.Close(), compressed.Close())
}
