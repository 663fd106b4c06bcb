package scratch

import "math/bits"

// clusterSet is a bitmap of clusters. Its second level lets a search skip the empty words, so that
// the search stays quick on a disk of terabytes.
type clusterSet struct {
	words    []uint64
	nonEmpty []uint64 // one bit per word
}

const wordBits = 64

func newClusterSet(clusters int64) clusterSet {
	words := clusters/wordBits + 1
	return clusterSet{make([]uint64, words), make([]uint64, words/wordBits+1)}
}

func (s clusterSet) add(cluster int64) {
	word := cluster / wordBits
	s.words[word] |= 1 << (cluster % wordBits)
	s.nonEmpty[word/wordBits] |= 1 << (word % wordBits)
}

// nextRun returns the first run of clusters at or after from. A run ends with its word at the latest.
func (s clusterSet) nextRun(from int64) (first, end int64, found bool) {
	word := from / wordBits
	if word >= int64(len(s.words)) {
		return 0, 0, false
	}

	first, found = nextBit(s.words[:word+1], from)
	if !found {
		word, found = nextBit(s.nonEmpty, word+1)
		if !found {
			return 0, 0, false
		}
		first, _ = nextBit(s.words, word*wordBits)
	}

	length := bits.TrailingZeros64(^(s.words[word] >> (first % wordBits)))
	return first, first + int64(length), true
}

func nextBit(words []uint64, from int64) (bit int64, found bool) {
	for from/wordBits < int64(len(words)) {
		rest := words[from/wordBits] >> (from % wordBits)
		if rest != 0 {
			return from + int64(bits.TrailingZeros64(rest)), true
		}
		from += wordBits - from%wordBits
	}
	return 0, false
}
