package vm

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"vmctl/vm/qmp"
)

type object = map[string]any

// Nodes are QEMU's names of the parts of a disk.
type Nodes struct {
	Top  string // what the device uses and a mirror takes
	Low  string // what views and moves reopen, so that the activity log's filter stays above them
	Base string // what holds the content
	File string
}

// First are those of a disk of a QEMU that is started.
func First(disk int) Nodes { return named(disk, "") }

// second are those of a disk that has moved, until it moves again.
func second(disk int) Nodes { return named(disk, "b") }

func named(disk int, suffix string) Nodes {
	return Nodes{fmt.Sprintf("top%d", disk), fmt.Sprintf("low%d", disk), fmt.Sprintf("d%d%s", disk, suffix), fmt.Sprintf("f%d%s", disk, suffix)}
}

// node is one as QEMU lists it.
type node struct {
	Name   string `json:"node-name"`
	Driver string `json:"drv"`
	File   string `json:"file"`
	// Backing is the image that it is based on; empty: none.
	Backing string `json:"backing_file"`
	Image   struct {
		Size int64 `json:"virtual-size"`
	} `json:"image"`
	Bitmaps []bitmap `json:"dirty-bitmaps"`
}

type bitmap struct {
	Name  string `json:"name"`
	Count int64  `json:"count"` // bytes
}

// path is the file that a node leads to.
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

// anchor returns the node whose child views and moves replace. A QEMU that an earlier version
// has started has no Low node.
func anchor(there map[string]node, disk int) string {
	if nodes := First(disk); there[nodes.Low].Name == "" {
		return nodes.Top
	}
	return First(disk).Low
}

// present are the nodes that a disk uses, and those that it does not.
func present(there map[string]node, disk int) (used, unused Nodes) {
	used, unused = First(disk), second(disk)
	if other, ok := there[unused.File]; ok && other.File == there[anchor(there, disk)].path() {
		return unused, used
	}
	return used, unused
}

// Of are the nodes that these disks of a running guest use now, and their sizes as it
// sees them; 0: QEMU does not know the disk.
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
