package cli

import (
	"fmt"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
)

func snapshotListCommand() *cli.Command {
	return &cli.Command{
		Name: "ls", Usage: "list snapshots as a tree", ArgsUsage: "[VM]",
		Description: "An asterisk marks the guest's current snapshot: the one that was last taken or restored.\n" +
			"NEW is the amount of data that a snapshot added to the snapshot store.",
		Action: snapshotList,
	}
}

func snapshotList(c *cli.Context) error {
	vm, err := optionalArg(c, "VM")
	if err != nil {
		return err
	}
	list, err := agentClient(c).Snapshots(c.Context, vm)
	if err != nil {
		return err
	}
	return printResult(c, append([]api.Snapshot{}, list...), func(w *tabwriter.Writer) {
		if len(list) == 0 {
			fmt.Fprintln(w, "there are no snapshots")
			return
		}
		fmt.Fprintln(w, "VM\tSNAPSHOT\tTIME\tCONTENTS\tSIZE\tNEW\tNODES\tEXPIRES\tDESCRIPTION")
		for i := 0; i < len(list); {
			end := i + 1
			for ; end < len(list) && list[end].UUID == list[i].UUID; end++ {
			}
			printSnapshotTree(w, list[i:end], noParent, "")
			i = end
		}
	})
}

// noParent is the index of the parent of a root snapshot.
const noParent = -1

// parentIndex returns the index of a snapshot's parent in a list that is sorted by age.
func parentIndex(all []api.Snapshot, child int) int {
	if id := all[child].ParentID; id != "" {
		return slices.IndexFunc(all, func(s api.Snapshot) bool { return s.ID == id })
	}
	return slices.IndexFunc(all[:child], func(s api.Snapshot) bool { return s.Name == all[child].Parent }) // an older agent sends only the name
}

// printSnapshotTree prints the children of the snapshot at index parent, each followed by its descendants. Only side
// branches are indented; an only child or last child stays in its parent's column.
func printSnapshotTree(w *tabwriter.Writer, all []api.Snapshot, parent int, indent string) {
	var children []int
	for i, s := range all {
		if (parent == noParent || s.Parent == all[parent].Name) && parentIndex(all, i) == parent {
			children = append(children, i)
		}
	}
	for i, child := range children {
		s, childIndent := all[child], indent
		if parent != noParent && i < len(children)-1 {
			childIndent += "  "
		}
		name := childIndent + s.Name
		if s.Current {
			name += " *"
		}
		fmt.Fprint(w, s.VM+"\t")
		printSnapshotRow(w, name, s)
		printSnapshotTree(w, all, child, childIndent)
	}
}

func snapshotShowCommand() *cli.Command {
	return &cli.Command{Name: "show", Usage: "show the details of a snapshot", ArgsUsage: "VM NAME", Action: snapshotShow}
}

func snapshotShow(c *cli.Context) error {
	args, err := exactArgs(c, "VM", "NAME")
	if err != nil {
		return err
	}
	s, err := agentClient(c).Snapshot(c.Context, args[0], args[1])
	if err != nil {
		return err
	}
	return printResult(c, s, func(w *tabwriter.Writer) {
		var disks []string
		for _, d := range s.Disks {
			disks = append(disks, d.Name+" "+formatBytes(d.Size))
		}
		for _, line := range [][2]string{
			{"guest", s.VM + " (" + s.UUID + ")"}, {"snapshot", s.Name + " (" + s.ID + ")"}, {"description", tableCell(s.Description)},
			{"taken", s.Time.Local().Format("2006-01-02 15:04:05") + " on node " + s.Node}, {"stored on", strings.Join(s.Nodes, " and ")}, {"guest state", s.State}, {"has", snapshotContentsText(s)},
			{"parent", s.Parent}, {"expires", expiryText(s)}, {"disks", strings.Join(disks, ", ")}, {"memory", formatBytes(s.MemoryBytes)},
			{"size", formatBytes(s.Bytes) + ", of which " + formatBytes(s.StoredBytes) + " were new"}, {"machine", s.Machine + ", QEMU " + s.QEMU},
		} {
			if line[1] != "" {
				fmt.Fprintf(w, "%s:\t%s\n", line[0], line[1])
			}
		}
	})
}
