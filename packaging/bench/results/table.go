package results

import (
	"bytes"
	"encoding/csv"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// Dir holds the published tables, relative to the root of the repository.
const Dir = "docs/benchmarks"

// VersionColumn is the column that CSV adds to a table.
const VersionColumn = "version"

// Table is the content of the file Name.csv.
type Table struct {
	Name    string
	Columns []string
	Rows    [][]string
	// KeyColumns is the number of leading columns that identify a row, in a table that can be measured in parts.
	KeyColumns int
}

// New returns a table without rows.
func New(name string, columns ...string) *Table {
	return &Table{Name: name, Columns: columns}
}

// Add appends a row.
func (t *Table) Add(cells ...any) {
	var row []string
	for _, cell := range cells {
		row = append(row, fmt.Sprint(cell))
	}
	t.Rows = append(t.Rows, row)
}

// Round returns the cell for a figure. The cell is empty if there were no samples to compute it from.
func Round(figure float64, decimals int) string {
	if math.IsNaN(figure) || math.IsInf(figure, 0) {
		return ""
	}
	return strconv.FormatFloat(figure, 'f', decimals, 64)
}

// CSV returns the table's file, with the given version in each row.
func (t *Table) CSV(version string) ([]byte, error) {
	records, err := t.records(version)
	if err != nil {
		return nil, err
	}
	return encode(records)
}

func (t *Table) records(version string) ([][]string, error) {
	records := [][]string{slices.Concat(t.Columns, []string{VersionColumn})}
	for _, row := range t.Rows {
		if len(row) != len(t.Columns) {
			return nil, fmt.Errorf("the table %s has %d columns, but the row %q", t.Name, len(t.Columns), row)
		}
		records = append(records, slices.Concat(row, []string{withoutCommit(version)}))
	}
	return records, nil
}

// withoutCommit removes the stamp that `go build` gives a development build and `go run` does not,
// so that all tables name such a build alike.
func withoutCommit(version string) string {
	release, _, stamped := strings.Cut(version, "+dev.")
	if stamped {
		return release + "+dev"
	}
	return version
}

// Path returns the path of a table's file.
func Path(dir, name string) string {
	return filepath.Join(dir, name+".csv")
}

// Read reads a table, including its VersionColumn.
func Read(dir, name string) (*Table, error) {
	path := Path(dir, name)
	file, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}

	records, err := csv.NewReader(bytes.NewReader(file)).ReadAll()
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	if len(records) < 2 {
		return nil, fmt.Errorf("read %s: the table has no rows", path)
	}
	return &Table{Name: name, Columns: records[0], Rows: records[1:]}, nil
}

// Column returns the cells of a column.
func (t *Table) Column(name string) ([]string, error) {
	index := slices.Index(t.Columns, name)
	if index < 0 {
		return nil, fmt.Errorf("the table %s has no column %q", t.Name, name)
	}

	var cells []string
	for _, row := range t.Rows {
		cells = append(cells, row[index])
	}
	return cells, nil
}

// Where returns the rows that have one of the values in a column. Each value must occur.
func (t *Table) Where(column string, values ...string) (*Table, error) {
	cells, err := t.Column(column)
	if err != nil {
		return nil, err
	}
	for _, value := range values {
		if !slices.Contains(cells, value) {
			return nil, fmt.Errorf("the table %s has no row whose %s is %q; measure that part too", t.Name, column, value)
		}
	}

	selected := New(t.Name, t.Columns...)
	for i, row := range t.Rows {
		if slices.Contains(values, cells[i]) {
			selected.Rows = append(selected.Rows, row)
		}
	}
	return selected, nil
}
