package sparse

import (
	"slices"
	"testing"
)

func TestMergeAndWithout(t *testing.T) {
	holes := Merge([]Range{{50, 60}, {10, 20}, {15, 30}, {30, 31}, {90, 200}, {-5, 2}})
	if want := (Ranges{{-5, 2}, {10, 31}, {50, 60}, {90, 200}}); !slices.Equal(holes, want) {
		t.Fatalf("merged: %v", holes)
	}
	for whole, want := range map[Range]Ranges{
		{0, 100}:  {{2, 10}, {31, 50}, {60, 90}},
		{0, 2}:    nil,
		{12, 30}:  nil,
		{20, 55}:  {{31, 50}},
		{31, 50}:  {{31, 50}},
		{55, 70}:  {{60, 70}},
		{60, 300}: {{60, 90}, {200, 300}},
	} {
		if got := whole.Without(holes); !slices.Equal(got, want) {
			t.Errorf("%v without %v: %v, want %v", whole, holes, got, want)
		}
	}
}

func TestUnion(t *testing.T) {
	one, other := append(make(Ranges, 0, 8), Range{10, 40}, Range{70, 80}), Ranges{{0, 10}, {20, 30}, {81, 90}}
	if got, want := one.Union(other), (Ranges{{0, 40}, {70, 80}, {81, 90}}); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	if !slices.Equal(one, Ranges{{10, 40}, {70, 80}}) || !slices.Equal(other, Ranges{{0, 10}, {20, 30}, {81, 90}}) {
		t.Errorf("the operands have changed: %v and %v", one, other)
	}
	if Ranges(nil).Union(nil) == nil {
		t.Error("an empty union is nil, which means unknown")
	}
}

func TestAppend(t *testing.T) {
	if got, want := Ranges(nil).Append(0, 10).Append(10, 20).Append(21, 30), (Ranges{{0, 20}, {21, 30}}); !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestOverlapsAndCovers(t *testing.T) {
	ranges := Ranges{{10, 20}, {20, 30}, {50, 60}}
	for r, want := range map[Range]struct{ overlaps, covers bool }{
		{0, 10}:  {false, false},
		{0, 11}:  {true, false},
		{10, 20}: {true, true},
		{19, 21}: {true, false},
		{30, 50}: {false, false},
		{59, 60}: {true, true},
		{59, 61}: {true, false},
		{60, 70}: {false, false},
	} {
		overlaps, covers := ranges.Overlaps(r.Start, r.End), ranges.Covers(r.Start, r.End)
		if overlaps != want.overlaps || covers != want.covers {
			t.Errorf("%v: overlaps %v and covers %v, want %+v", r, overlaps, covers, want)
		}
	}
}
