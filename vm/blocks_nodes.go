package vm

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"vmctl/vm/qmp"
)

type object = map[string]any

// BlockNodes holds the names of the nodes in a disk's block graph.
type Nodes struct {
	Top  string // used by the device and the mirror job
	Low  string // reopened by views and relocations, below the activity log filter
	Base string // the format node
	File string
}

// InitialNodes returns the node names that a disk has when QEMU starts.
func First(disk int) Nodes { return named(disk, "") }

// alternateNodes returns the node names of a relocated disk. The next relocation switches back to
// the initial names.
func second(disk int) Nodes { return named(disk, "b") }

func named(disk int, suffix string) Nodes {
	return Nodes{fmt.Sprintf("top%d", disk), fmt.Sprintf("low%d", disk), fmt.Sprintf("d%d%s", disk, suffix), fmt.Sprintf("f%d%s", disk, suffix)}
}

// blockNodeInfo is an entry of query-named-block-nodes.
type node struct {
	Name   string `json:"node-name"`
	Driver string `json:"drv"`
	File   string `json:"file"`
	// Backing is the node's backing image, or "" if it has none.
	Backing string `json:"backing_file"`
	Image   struct {
		Size int64 `json:"virtual-size"`
	} `json:"image"`
	Bitmaps []bitmap `json:"dirty-bitmaps"`
}

type bitmap struct {
	Name  string `json:"name"`
	Count int64  `json:"count"` // dirty bytes
}

// path returns the file underlying the node, resolving QEMU's "json:" pseudo file names.
func (n node) path() string {
	text, described := strings.CutPrefix(n.File, "json:")
	if !described {
		return n.File
	}
	type level struct {
		Name string          `json:"filename"`
		File json.RawMessage `json:"file"`
	}
	for next := json.RawMessage(text); next != nil; {
		var now level
		if json.Unmarshal(next, &now) != nil {
			return ""
		}
		if now.Name != "" {
			return now.Name
		}
		next = now.File
	}
	return ""
}

func list(ctx context.Context, monitor qmp.Executor) (map[string]node, error) {
	var nodes []node
	if err := monitor.Execute(ctx, "query-named-block-nodes", object{"flat": true}, &nodes); err != nil {
		return nil, fmt.Errorf("list block nodes: %w", err)
	}
	byName := make(map[string]node, len(nodes))
	for _, n := range nodes {
		byName[n.Name] = n
	}
	return byName, nil
}

// reopenParent returns the node whose child is replaced by views and relocations. A QEMU started by
// an earlier release has no Low node.
func anchor(there map[string]node, disk int) string {
	if nodes := First(disk); there[nodes.Low].Name == "" {
		return nodes.Top
	}
	return First(disk).Low
}

// activeNodes returns the set of node names that a disk currently uses, and the other set.
func present(there map[string]node, disk int) (used, unused Nodes) {
	used, unused = First(disk), second(disk)
	if other, ok := there[unused.File]; ok && other.File == there[anchor(there, disk)].path() {
		return unused, used
	}
	return used, unused
}

// queryDiskNodes returns the active nodes and the virtual size of each of the given disks. The size
// is 0 if QEMU does not know the disk.
func Of(ctx context.Context, monitor qmp.Executor, disks ...int) ([]Nodes, []int64, error) {
	there, err := list(ctx, monitor)
	if err != nil {
		return nil, nil, err
	}
	nodes, sizes := make([]Nodes, len(disks)), make([]int64, len(disks))
	for i := range nodes {
		nodes[i], _ = present(there, disks[i])
		sizes[i] = there[nodes[i].Top].Image.Size
	}
	return nodes, sizes, nil
}
