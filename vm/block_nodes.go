package vm

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"vmctl/vm/qmp"
)

type qmpObject = map[string]any

// BlockNodeNames holds the names of the nodes in a disk's block graph.
type BlockNodeNames struct {
	Top         string // used by the device and the mirror job
	BelowFilter string // a pass-through node below Top, whose child is replaced for a disk snapshot or a relocation
	Format      string // the format node
	File        string
}

// InitialBlockNodes returns the node names that a disk has when QEMU starts.
func InitialBlockNodes(diskNumber int) BlockNodeNames { return nodesWithSuffix(diskNumber, "") }

// alternateNodes returns the node names that a disk gets when it is relocated to another image
// file. The next relocation switches back to the initial names.
func alternateNodes(disk int) BlockNodeNames { return nodesWithSuffix(disk, "b") }

func nodesWithSuffix(disk int, suffix string) BlockNodeNames {
	return BlockNodeNames{fmt.Sprintf("top%d", disk), fmt.Sprintf("low%d", disk), fmt.Sprintf("d%d%s", disk, suffix), fmt.Sprintf("f%d%s", disk, suffix)}
}

// blockNodeInfo is an entry of query-named-block-nodes.
type blockNodeInfo struct {
	Name   string `json:"node-name"`
	Driver string `json:"drv"`
	File   string `json:"file"`
	// Backing is the node's backing image, or "" if it has none.
	Backing string `json:"backing_file"`
	Image   struct {
		Size int64 `json:"virtual-size"`
	} `json:"image"`
	Bitmaps []bitmapInfo `json:"dirty-bitmaps"`
	Cache   struct {
		Direct bool `json:"direct"`
	} `json:"cache"`
}

type bitmapInfo struct {
	Name  string `json:"name"`
	Count int64  `json:"count"` // dirty bytes
}

// path returns the file underlying the node, resolving QEMU's "json:" pseudo file names.
func (n blockNodeInfo) path() string {
	text, isJSON := strings.CutPrefix(n.File, "json:")
	if !isJSON {
		return n.File
	}
	type level struct {
		Name string          `json:"filename"`
		File json.RawMessage `json:"file"`
	}
	for next := json.RawMessage(text); next != nil; {
		var current level
		if json.Unmarshal(next, &current) != nil {
			return ""
		}
		if current.Name != "" {
			return current.Name
		}
		next = current.File
	}
	return ""
}

func queryBlockNodes(ctx context.Context, monitor qmp.Executor) (map[string]blockNodeInfo, error) {
	var nodes []blockNodeInfo
	if err := monitor.Execute(ctx, "query-named-block-nodes", qmpObject{"flat": true}, &nodes); err != nil {
		return nil, fmt.Errorf("list block nodes: %w", err)
	}
	byName := make(map[string]blockNodeInfo, len(nodes))
	for _, n := range nodes {
		byName[n.Name] = n
	}
	return byName, nil
}

// reopenParent returns the node whose child blockdev-reopen must replace to take a snapshot of a
// disk or to switch the disk to another file. That is the disk's BelowFilter node, or its Top node if an
// earlier vmctl release started QEMU without BelowFilter.
func reopenParent(graph map[string]blockNodeInfo, disk int) string {
	if nodes := InitialBlockNodes(disk); graph[nodes.BelowFilter].Name == "" {
		return nodes.Top
	}
	return InitialBlockNodes(disk).BelowFilter
}

// activeNodes returns the node names that a disk currently uses, and the spare names. A disk has
// two sets of names and switches between them each time it is relocated to another file.
func activeNodes(graph map[string]blockNodeInfo, disk int) (used, unused BlockNodeNames) {
	used, unused = InitialBlockNodes(disk), alternateNodes(disk)
	if other, ok := graph[unused.File]; ok && other.File == graph[reopenParent(graph, disk)].path() {
		return unused, used
	}
	return used, unused
}

// queryDiskNodes returns the active nodes and the virtual size of each of the given disks. The size
// is 0 if QEMU does not know the disk.
func queryDiskNodes(ctx context.Context, monitor qmp.Executor, disks ...int) ([]BlockNodeNames, []int64, error) {
	graph, err := queryBlockNodes(ctx, monitor)
	if err != nil {
		return nil, nil, err
	}
	nodes, sizes := make([]BlockNodeNames, len(disks)), make([]int64, len(disks))
	for i := range nodes {
		nodes[i], _ = activeNodes(graph, disks[i])
		sizes[i] = graph[nodes[i].Top].Image.Size
	}
	return nodes, sizes, nil
}
