/* C implementation of a member's local work for AND gates, bit planes and distances. gates.py, planes.py and
   chunked_distances.py specify the results and validate the arguments.

   The functions are called through ctypes with the GIL released, and need no Python headers. */
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#if defined __x86_64__ && defined __GLIBC__
#define VARIANTS __attribute__((target_clones("default", "avx2", "avx512f")))
#else
#define VARIANTS
#endif

enum { VERSION = 3 }; /* as in compiled.py */
enum { SHARES = 3 };
enum { CHUNK = 256 }; /* words per array, so that all arrays of a chunk stay in the L1 cache */
enum { TILE = 32 };   /* columns that are transposed together, for the same reason */

int foedus_gates_version(void) { return VERSION; }

/* Each share of x and of the product, and each pad, has `num_rows` rows of `length` words. Each row of y serves `repeat`
   consecutive rows. `terms` holds two slots per pad. */
VARIANTS void foedus_multiply(const uint64_t *x, const uint64_t *y, uint64_t *product, uint64_t *pads,
                              const int8_t *terms, int num_terms, ptrdiff_t num_rows, ptrdiff_t repeat,
                              ptrdiff_t length) {
    const ptrdiff_t size = num_rows * length, y_size = size / repeat;
    for (ptrdiff_t row = 0; row < num_rows; row++) {
        for (ptrdiff_t start = 0; start < length; start += CHUNK) {
            const ptrdiff_t count = length - start < CHUNK ? length - start : CHUNK;
            const ptrdiff_t at = row * length + start, y_at = row / repeat * length + start;
            for (int s = 0; s < SHARES; s++) {
                const uint64_t *xs = x + s * size + at, *ys = y + s * y_size + y_at;
                uint64_t *restrict out = product + s * size + at;
                for (ptrdiff_t i = 0; i < count; i++) out[i] = xs[i] & ys[i];
            }
            for (int t = 0; t < num_terms; t++) {
                const int g = terms[2 * t], h = terms[2 * t + 1];
                uint64_t *restrict pad = pads + t * size + at, *restrict out_g = product + g * size + at;
                for (ptrdiff_t i = 0; i < count; i++) out_g[i] ^= pad[i];
                if (h < 0) continue;
                const uint64_t *xg = x + g * size + at, *yg = y + g * y_size + y_at;
                const uint64_t *xh = x + h * size + at, *yh = y + h * y_size + y_at;
                uint64_t *restrict out_h = product + h * size + at;
                for (ptrdiff_t i = 0; i < count; i++) {
                    pad[i] ^= (xg[i] & yh[i]) ^ (xh[i] & yg[i]);
                    out_h[i] ^= pad[i];
                }
            }
        }
    }
}

/* The compiler inlines a copy of constant size. */
static inline void copy_tile(uint64_t *to, const uint64_t *from, ptrdiff_t count) {
    if (count == TILE) memcpy(to, from, TILE * sizeof *to);
    else memcpy(to, from, count * sizeof *to);
}

/* Transpose the square bit matrices of `size` rows in `words`, which has `size` rows of `length` words. */
VARIANTS void foedus_transpose(uint64_t *words, int size, ptrdiff_t length) {
    uint64_t tile[64][TILE] = {{0}};
    for (ptrdiff_t start = 0; start < length; start += TILE) {
        const ptrdiff_t count = length - start < TILE ? length - start : TILE;
        for (int row = 0; row < size; row++) copy_tile(tile[row], words + row * length + start, count);
        for (int span = size / 2; span > 0; span /= 2) {
            const uint64_t mask = UINT64_MAX / (((uint64_t)1 << span) + 1);
            for (int row = 0; row < size; row = (row + span + 1) & ~span) {
                uint64_t *restrict low = tile[row], *restrict high = tile[row + span];
                for (int i = 0; i < TILE; i++) {
                    const uint64_t swap = ((low[i] >> span) ^ high[i]) & mask;
                    high[i] ^= swap;
                    low[i] ^= swap << span;
                }
            }
        }
        for (int row = 0; row < size; row++) copy_tile(words + row * length + start, tile[row], count);
    }
}

/* Value `part` of the four that the words x[0], x[length] and x[2 * length] hold. */
static inline uint64_t unpack(const uint64_t *x, ptrdiff_t length, int part) {
    return part < 3 ? x[part * length] : x[0] >> 48 | x[length] >> 48 << 16 | x[2 * length] >> 48 << 32;
}

/* Each row of a, b and c has three parts of `length` words. The first of the `num_rows` rows is zero, and is not
   stored. `sums` has three rows with one word per pair of rows. */
VARIANTS void foedus_sum_products(const uint64_t *a, const uint64_t *b, const uint64_t *c, uint64_t *sums,
                                  ptrdiff_t num_rows, ptrdiff_t length) {
    const ptrdiff_t num_pairs = num_rows * (num_rows - 1) / 2;
    for (ptrdiff_t start = 0; start < length; start += CHUNK) {
        const ptrdiff_t count = length - start < CHUNK ? length - start : CHUNK;
        for (ptrdiff_t i = 0, pair = 0; i < num_rows; i++) {
            for (ptrdiff_t j = i + 1; j < num_rows; j++, pair++) {
                const uint64_t keep = i ? UINT64_MAX : 0;
                uint64_t squares = 0, ac = 0, bc = 0;
                for (ptrdiff_t k = start; k < start + count; k++) {
                    const ptrdiff_t x = 3 * (i ? i - 1 : 0) * length + k, y = 3 * (j - 1) * length + k;
#pragma GCC unroll 4
                    for (int part = 0; part < 4; part++) {
                        const uint64_t da = (unpack(a + x, length, part) & keep) - unpack(a + y, length, part);
                        const uint64_t db = (unpack(b + x, length, part) & keep) - unpack(b + y, length, part);
                        const uint64_t dc = (unpack(c + x, length, part) & keep) - unpack(c + y, length, part);
                        squares += (da + db) * (da + db);
                        ac += da * dc;
                        bc += db * dc;
                    }
                }
                sums[pair] += squares;
                sums[num_pairs + pair] += ac;
                sums[2 * num_pairs + pair] += bc;
            }
        }
    }
}
