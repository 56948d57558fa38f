/* C implementation of the aggregation kernel. kernel.py specifies each result bit for bit.

   The functions are called through ctypes with the GIL released, and need no Python headers.
   Every product and sum must be rounded separately and in the specified order, so
   compile with -ffp-contract=off and never with -ffast-math. */
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

/* One binary for every x86-64: the loader picks the variant that the processor can run. */
#if !defined __x86_64__ || !defined __GLIBC__
#undef ONE_VARIANT
#define ONE_VARIANT
#endif
#ifdef ONE_VARIANT
#define VARIANTS
#else
#define VARIANTS __attribute__((target_clones("default", "avx2", "avx512f")))
#endif
#if !defined ONE_VARIANT || defined __AVX512F__
#include <immintrin.h>
#define AVX512 __attribute__((target("avx512f")))
#endif
#ifdef __clang__
#define UNROLLED _Pragma("unroll")
#define COLUMN_BY_COLUMN _Pragma("clang loop vectorize(assume_safety)")
#else
#define UNROLLED _Pragma("GCC unroll 4")
#define COLUMN_BY_COLUMN _Pragma("GCC ivdep")
/* The first optimisation copies short lines with a slow `rep movs`; the second prevents vectorisation. */
#pragma GCC optimize("no-tree-loop-distribute-patterns", "no-loop-unroll-and-jam")
#endif
#define INLINE static inline __attribute__((always_inline))

enum { VERSION = 3 }; /* as in kernel_compiled.py */
enum { OUT_OF_MEMORY = 1 };
enum { MINIMUM = 1, MAXIMUM = 2, BOTH = 3, RUN = 4 }; /* as in sorting_network.py */
enum { CHUNK = 1024, LANES = 16 };  /* columns; as in kernel.py */
enum { HALF = LANES / 2 };          /* lanes in a 256-bit register */
enum { GROUP = 4 };                 /* rows per side of a tile of the distance matrix */
enum { FEW_ROWS = 24, PART = 128 }; /* this many rows and columns fit in the L1 cache, with the sums of their pairs */
enum { STRIP = 64 };                /* columns whose float64 sums fit in registers */
enum { BATCH = 4, STRETCH = 8192 }; /* rows and columns of one pass of a weighted sum */
enum { FAR = 512 };                 /* prefetch distance in columns when few rows are read at a time */
enum { PIECE = 16 };                /* columns per cache line */
enum { ALIGNMENT = 64 };            /* bytes */
enum { INFINITE = 0x7f800000 };     /* bit pattern of float infinity */

/* Rows may be unaligned. */
typedef float f8 __attribute__((vector_size(32), aligned(1), may_alias));
typedef float f16 __attribute__((vector_size(64), aligned(1), may_alias));
typedef float row_float __attribute__((aligned(1), may_alias));
typedef uint32_t row_bits __attribute__((aligned(1), may_alias));

int foedus_version(void) { return VERSION; }

const char *foedus_variant(void) {
#ifndef ONE_VARIANT
    __builtin_cpu_init();
    if (__builtin_cpu_supports("avx512f")) return "avx512f";
    if (__builtin_cpu_supports("avx2")) return "avx2";
#endif
    return "baseline";
}

static void *zeros(ptrdiff_t count, size_t size) { /* or NULL */
    size_t bytes = ((size_t)count * size / ALIGNMENT + 1) * ALIGNMENT;
    void *memory = aligned_alloc(ALIGNMENT, bytes);
    if (memory) memset(memory, 0, bytes);
    return memory;
}

INLINE ptrdiff_t smaller(ptrdiff_t x, ptrdiff_t y) { return x < y ? x : y; }

/* Returns a float's magnitude as an order-preserving integer. NaN and infinity give at least INFINITE. */
INLINE int32_t size_of(uint32_t bits) { return (int32_t)(bits & 0x7fffffffu); }

INLINE int32_t larger(int32_t x, int32_t y) { return x > y ? x : y; }

/* Copies STRIP columns of a row, which may be the line itself; returns the largest magnitude. */
INLINE int32_t copy(float *line, const float *row) {
    int32_t largest = 0;
    COLUMN_BY_COLUMN
    for (int c = 0; c < STRIP; c++) {
        uint32_t bits = ((const row_bits *)row)[c];
        ((row_bits *)line)[c] = bits;
        largest = larger(largest, size_of(bits));
    }
    return largest;
}

/* Returns the address of a column to prefetch. It may lie past the end of the row, because a prefetch never faults. */
INLINE const float *shifted(const float *row, ptrdiff_t column) {
    return (const float *)((uintptr_t)row + (uintptr_t)column * sizeof(float));
}

INLINE void prefetch(const float *row, ptrdiff_t column) { __builtin_prefetch(shifted(row, column)); }

/* Prefetches STRIP columns of row i, some way after `start`. Rows often have the same offset within a page, so
   the distance differs between rows, which spreads the lines over the sets of the L1 cache. */
INLINE void prefetch_ahead(const float *const *rows, int num_rows, int i, ptrdiff_t start) {
    ptrdiff_t ahead = (num_rows < 2 * BATCH ? FAR : 2 * STRIP) + (i & 63) * PIECE;
    for (int c = 0; c < STRIP; c += PIECE) prefetch(rows[i], start + ahead + c);
}

/* Copies the columns from `start` on, fewer than `length`, and pads them with zeros. Returns the new rows, to be
   released with one call of free, or NULL. */
static const float **padded_tail(const float *const *rows, ptrdiff_t num_rows, ptrdiff_t start, ptrdiff_t columns,
                                 ptrdiff_t length) {
    const float **tail = zeros(num_rows, sizeof *tail + (size_t)length * sizeof(float));
    for (ptrdiff_t i = 0; tail && i < num_rows; i++) {
        float *line = (float *)(tail + num_rows) + i * length;
        tail[i] = memcpy(line, (const row_float *)rows[i] + start, (size_t)(columns - start) * sizeof(float));
    }
    return tail;
}

/* ---- squared distances ---- */

/* The lower triangle of the distance matrix is computed in tiles of GROUP x GROUP pairs, whose sums fit in registers.
   A chunk is processed in parts, so that with few rows all tiles work in the L1 cache. The tile on the diagonal comes
   first. It reads its rows from memory and packs them, aligned and interleaved, for the other tiles. */

typedef float group_lanes[GROUP][LANES];

/* The pairs (x[i], y[j]) of two groups of rows. On the diagonal, only i < j is needed, and (j, j) stands for the pair
   of y[j] and the origin. */
typedef struct {
    double totals[GROUP * GROUP]; /* pair (i, j) is at j * GROUP + i */
    group_lanes *sums;            /* sums[j][i] has the pair's lanes in the current chunk */
    group_lanes *x, *y;           /* packed rows of the current part, one entry per LANES columns */
    int first_x, first_y, count;  /* count: number of rows y */
    int upcoming[2];              /* rows whose later columns this tile prefetches, or -1 */
} tile;

typedef struct {
    const float *const *rows;
    ptrdiff_t start, columns;
} part;

/* Returns the later columns of the tile's k-th upcoming row or, if it has none, memory that is already in the cache. */
INLINE const float *to_prefetch(const tile *t, part p, int k) {
    if (t->upcoming[k] < 0) return **t->y;
    return shifted(p.rows[t->upcoming[k]], p.start + (p.columns < CHUNK ? 2 * PART : CHUNK));
}

/* Defines a function that adds a part's squared differences to one vector of lanes, for `count` rows from y[first]. */
#define SQUARES(name, vector, add)                                                                                     \
    INLINE void name(const tile *t, part p, int diagonal, int first, int count, int lane) {                            \
        const float *rows[GROUP] = {0}, *one = to_prefetch(t, p, lane / HALF), *other = to_prefetch(t, p, 1);          \
        group_lanes *packed_x = t->x, *packed_y = t->y, *stored = t->sums + first;                                     \
        vector sums[GROUP][GROUP] = {{{0}}};                                                                           \
        UNROLLED for (int j = 0; j < count; j++) if (diagonal) rows[j] = p.rows[t->first_y + j] + p.start + lane;      \
        if (p.start % CHUNK) FOR_PAIRS sums[j][i] = *(const vector *)(stored[j][i] + lane);                            \
        for (ptrdiff_t k = 0; k < p.columns / LANES; k++) {                                                            \
            prefetch(one, k * LANES);                                                                                  \
            if (sizeof(vector) == sizeof(f16)) prefetch(other, k * LANES);                                             \
            vector x[GROUP] = {{0}}, y[GROUP] = {{0}};                                                                 \
            UNROLLED for (int i = 0; i < GROUP; i++) {                                                                 \
                if (!diagonal) {                                                                                       \
                    x[i] = *(const vector *)(packed_x[k][i] + lane);                                                   \
                    if (i < count) y[i] = *(const vector *)(packed_y[k][first + i] + lane);                            \
                } else if (i < count) {                                                                                \
                    x[i] = y[i] = *(const vector *)(rows[i] + k * LANES);                                              \
                    *(vector *)(packed_y[k][i] + lane) = y[i];                                                         \
                }                                                                                                      \
            }                                                                                                          \
            FOR_PAIRS {                                                                                                \
                vector difference = x[i];                                                                              \
                if (!diagonal || i < j) difference -= y[j];                                                            \
                sums[j][i] = add(sums[j][i], difference * difference, i);                                              \
            }                                                                                                          \
        }                                                                                                              \
        FOR_PAIRS *(vector *)(stored[j][i] + lane) = sums[j][i];                                                       \
    }
#define FOR_PAIRS                                                                                                      \
    UNROLLED for (int j = 0; j < count; j++) UNROLLED for (int i = 0; i < GROUP; i++) if (!diagonal || i <= j)

INLINE int ends_chunk(part p) { return (p.start + p.columns) % CHUNK == 0; }

/* Reduces the lanes of one pair by halves, in float64. */
INLINE void add_lanes(const float *lanes, double *total) {
    double eight[8], four[4];
    for (int l = 0; l < 8; l++) eight[l] = (double)lanes[l] + (double)lanes[l + 8];
    for (int l = 0; l < 4; l++) four[l] = eight[l] + eight[l + 4];
    *total += (four[0] + four[2]) + (four[1] + four[3]);
    __asm__ volatile(""); /* keeps the compiler from vectorising across pairs, which is slower */
}

#define ADD(sum, square, i) ((sum) + (square))
SQUARES(half_squares, f8, ADD)

/* Without AVX-512, the registers hold half of the lanes, for two rows y at a time. */
INLINE void add_narrow_part(tile *t, const tile *end, part p) {
    for (; t < end; t++) {
        if (t->x == t->y) {
            for (int lane = 0; lane < LANES; lane += HALF) {
                if (t->count == GROUP) half_squares(t, p, 1, 0, GROUP, lane);
                else if (t->count == 3) half_squares(t, p, 1, 0, 3, lane);
                else if (t->count == 2) half_squares(t, p, 1, 0, 2, lane);
                else half_squares(t, p, 1, 0, 1, lane);
            }
        } else {
            for (int first = 0; first < t->count; first += 2)
                for (int lane = 0; lane < LANES; lane += HALF) {
                    if (t->count - first == 1) half_squares(t, p, 0, first, 1, lane);
                    else half_squares(t, p, 0, first, 2, lane);
                }
        }
        if (ends_chunk(p))
            for (int k = 0; k < t->count * GROUP; k++) add_lanes((const float *)t->sums + k * LANES, t->totals + k);
    }
}

#ifdef AVX512
/* AMD cores have separate adders and multipliers, and the adders are the bottleneck. So every second addition runs on
   a multiplier, as square * 1 + sum, which rounds exactly like square + sum. */
AVX512 INLINE f16 add_on_either_unit(f16 sum, f16 square, int i) {
    if (i % 2 == 0) return sum + square;
    __asm__("vfmadd231ps %2, %1, %0" : "+v"(sum) : "v"(square), "v"((f16){0} + 1));
    return sum;
}

AVX512 SQUARES(full_squares, f16, add_on_either_unit)

AVX512 INLINE void wide_squares(const tile *t, part p, int count) {
    if (t->x == t->y) full_squares(t, p, 1, 0, count, 0);
    else full_squares(t, p, 0, 0, count, 0);
}

/* Both add the second half of each pair's lanes to the first, and pack the results of x and y into one vector. */
AVX512 INLINE __m512d halve_eights(__m512d x, __m512d y) {
    return _mm512_shuffle_f64x2(x, y, _MM_SHUFFLE(1, 0, 1, 0)) + _mm512_shuffle_f64x2(x, y, _MM_SHUFFLE(3, 2, 3, 2));
}

AVX512 INLINE __m512d halve_fours(__m512d x, __m512d y) {
    return _mm512_shuffle_f64x2(x, y, _MM_SHUFFLE(2, 0, 2, 0)) + _mm512_shuffle_f64x2(x, y, _MM_SHUFFLE(3, 1, 3, 1));
}

/* Like add_lanes, for eight pairs at once. */
AVX512 INLINE void add_wide_lanes(const float *lanes, double *totals) {
    __m512d v[8];
    for (int k = 0; k < 8; k++, lanes += LANES)
        v[k] = _mm512_cvtps_pd(_mm256_load_ps(lanes)) + _mm512_cvtps_pd(_mm256_load_ps(lanes + HALF));
    __m512d even = halve_fours(halve_eights(v[0], v[2]), halve_eights(v[4], v[6]));
    __m512d odd = halve_fours(halve_eights(v[1], v[3]), halve_eights(v[5], v[7]));
    __m512d reduced = _mm512_unpacklo_pd(even, odd) + _mm512_unpackhi_pd(even, odd);
    _mm512_storeu_pd(totals, _mm512_loadu_pd(totals) + reduced);
}

AVX512 static void add_wide_part(tile *t, const tile *end, const float *const *rows, ptrdiff_t start,
                                 ptrdiff_t columns) {
    part p = {rows, start, columns};
    for (; t < end; t++) {
        if (t->count == GROUP) wide_squares(t, p, GROUP);
        else if (t->count == 3) wide_squares(t, p, 3);
        else if (t->count == 2) wide_squares(t, p, 2);
        else wide_squares(t, p, 1);
        if (ends_chunk(p))
            for (int j = 0; j < t->count; j += 2) add_wide_lanes((const float *)t->sums[j], t->totals + j * GROUP);
    }
}
#endif

INLINE void add_part(tile *tiles, const tile *end, part p) {
#ifdef AVX512
    if (__builtin_cpu_supports("avx512f")) {
        add_wide_part(tiles, end, p.rows, p.start, p.columns);
        return;
    }
#endif
    add_narrow_part(tiles, end, p);
}

/* Lists the tiles in the order of computation, and spreads the prefetching of the rows evenly over them. */
static void plan_tiles(tile *tiles, ptrdiff_t num_tiles, int num_rows, ptrdiff_t columns, group_lanes *packed,
                       group_lanes *sums) {
    int prefetched = 0;
    tile *t = tiles;
    for (int first_y = 0; first_y < num_rows; first_y += GROUP)
        for (int first_x = first_y; first_x >= 0; first_x -= GROUP, t++) {
            t->first_x = first_x, t->first_y = first_y, t->count = (int)smaller(GROUP, num_rows - first_y);
            t->x = packed + first_x / GROUP * (columns / LANES), t->y = packed + first_y / GROUP * (columns / LANES);
            t->sums = columns < CHUNK ? sums + (t - tiles) * GROUP : sums;
            for (int k = 0; k < 2; k++)
                t->upcoming[k] = prefetched * num_tiles < (t - tiles + 1) * num_rows ? prefetched++ : -1;
        }
}

/* Copies a tile's totals from the symmetric matrix, or back to it. */
static void copy_totals(tile *t, ptrdiff_t num_points, double *matrix, int back) {
    for (int j = 0; j < t->count; j++)
        for (int i = 0; i < (t->x == t->y ? j + 1 : GROUP); i++) {
            ptrdiff_t u = t->first_y + j, v = t->first_x + i == u ? num_points - 1 : t->first_x + i;
            if (back) matrix[u * num_points + v] = matrix[v * num_points + u] = t->totals[j * GROUP + i];
            else t->totals[j * GROUP + i] = matrix[u * num_points + v];
        }
}

/* Adds to a symmetric matrix of num_rows + 1 points, the last being the origin. Returns 0 or OUT_OF_MEMORY. */
VARIANTS int foedus_squared_distances(const float *const *rows, int num_rows, ptrdiff_t columns, double *matrix) {
    ptrdiff_t num_groups = ((ptrdiff_t)num_rows + GROUP - 1) / GROUP, num_tiles = num_groups * (num_groups + 1) / 2;
    ptrdiff_t step = num_rows > 1 && num_rows <= FEW_ROWS ? PART : CHUNK, whole = columns / CHUNK * CHUNK;
    tile *tiles = zeros(num_tiles, sizeof *tiles);
    group_lanes *packed = zeros(num_groups * step / LANES, sizeof *packed);
    group_lanes *sums = zeros(GROUP * (step < CHUNK ? num_tiles : 1), sizeof *sums);
    const float **tail = padded_tail(rows, whole < columns ? num_rows : 0, whole, columns, CHUNK);
    int allocated = tiles && packed && sums && tail;
    if (allocated) {
        tile *end = tiles + num_tiles;
        plan_tiles(tiles, num_tiles, num_rows, step, packed, sums);
        for (tile *t = tiles; t < end; t++) copy_totals(t, num_rows + 1, matrix, 0);
        for (ptrdiff_t start = 0; start < (whole < columns ? whole + CHUNK : whole); start += step)
            add_part(tiles, end, start < whole ? (part){rows, start, step} : (part){tail, start - whole, step});
        for (tile *t = tiles; t < end; t++) copy_totals(t, num_rows + 1, matrix, 1);
    }
    free(tiles), free(packed), free(sums), free(tail);
    return allocated ? 0 : OUT_OF_MEMORY;
}

/* ---- weighted sum ---- */

/* Writes the weighted sum of `width` columns, at most STRIP. */
INLINE void sum_strip(const float *const *rows, int num_rows, const double *weights, ptrdiff_t start, int width,
                      float *out) {
    double sum[STRIP];
    for (int c = 0; c < width; c++) sum[c] = 0;
    for (int i = 0; i < num_rows; i++) {
        const row_float *row = rows[i] + start;
        double weight = weights[i];
        prefetch_ahead(rows, num_rows, i, start);
        for (int c = 0; c < width; c++) sum[c] += weight * (double)row[c];
    }
    for (int c = 0; c < width; c++) out[start + c] = (float)sum[c];
}

/* Adds `count` weighted rows, one after the other, to the sums of the columns from `start` to `stop`. */
INLINE void add_rows(double *sum, const float *const *rows, const double *weights, int count, ptrdiff_t start,
                     ptrdiff_t stop) {
    const row_float *row[BATCH] = {0};
    double weight[BATCH] = {0};
    UNROLLED for (int i = 0; i < count; i++) row[i] = rows[i] + start, weight[i] = weights[i];
    for (ptrdiff_t first = 0; first < stop - start; first += STRIP) {
        UNROLLED for (int i = 0; i < count; i++)
            for (int c = 0; c < STRIP; c += PIECE) prefetch(rows[i], start + first + FAR + c);
        COLUMN_BY_COLUMN
        for (ptrdiff_t c = first; c < first + STRIP; c++) {
            double total = sum[c];
            UNROLLED for (int i = 0; i < count; i++) total += weight[i] * (double)row[i][c];
            sum[c] = total;
        }
    }
}

/* Writes the weighted sum of at most STRETCH columns, a multiple of STRIP. It reads BATCH rows at a time, because
   memory can be twice as slow with many concurrent streams. */
INLINE void sum_stretch(const float *const *rows, int num_rows, const double *weights, ptrdiff_t start, ptrdiff_t stop,
                        float *out) {
    double sum[STRETCH] __attribute__((aligned(ALIGNMENT)));
    for (ptrdiff_t c = 0; c < stop - start; c++) sum[c] = 0;
    for (int i = 0; i < num_rows;) {
        int left = num_rows - i, count = left % BATCH ? BATCH - 1 : BATCH; /* from 6 rows on, 3s and 4s add up */
        if (count == BATCH) add_rows(sum, rows + i, weights + i, BATCH, start, stop);
        else add_rows(sum, rows + i, weights + i, BATCH - 1, start, stop);
        i += count;
    }
    for (ptrdiff_t c = 0; c < stop - start; c++) out[start + c] = (float)sum[c];
}

VARIANTS void foedus_weighted_sum(const float *const *rows, int num_rows, ptrdiff_t columns, const double *weights,
                                  float *out) {
    ptrdiff_t start = 0, batched = num_rows >= 2 * BATCH ? columns / STRIP * STRIP : 0;
    for (; start < batched; start = smaller(start + STRETCH, batched))
        sum_stretch(rows, num_rows, weights, start, smaller(start + STRETCH, batched), out);
    for (; start + STRIP <= columns; start += STRIP) sum_strip(rows, num_rows, weights, start, STRIP, out);
    sum_strip(rows, num_rows, weights, start, (int)(columns - start), out);
}

/* ---- mixing ---- */

/* A Mixing of mixing.py. */
typedef struct {
    const double *scales;
    const int32_t *steps; /* two numbers each: the number of terms, and the target */
    const int32_t *sources;
    const double *weights; /* NULL if all are 1 */
    int num_steps, num_slots;
} mixing;

/* Writes STRIP columns of each mixture to its line. `slots` has room for STRIP columns per slot. */
INLINE void mix_strip(const float *const *rows, int num_rows, ptrdiff_t start, mixing m, int weighted,
                      double *restrict slots, float *restrict lines) {
    for (ptrdiff_t i = 0; i < num_rows; i++) {
        const row_float *row = rows[i] + start;
        double scale = m.scales[i];
        COLUMN_BY_COLUMN
        for (int c = 0; c < STRIP; c++) slots[i * STRIP + c] = scale * (double)row[c];
    }
    int prefetched = 0, share = (num_rows + m.num_steps - 1) / m.num_steps;
    for (const int32_t *step = m.steps; step < m.steps + 2 * m.num_steps; step += 2) {
        for (int k = 0; k < share && prefetched < num_rows; k++, prefetched++)
            UNROLLED for (int c = 0; c < STRIP; c += PIECE) prefetch(rows[prefetched], start + 2 * STRIP + c);
        double sum[STRIP];
        for (int c = 0; c < STRIP; c++) sum[c] = 0;
        const int32_t *end = m.sources + step[0];
        do {
            const double *source = slots + (ptrdiff_t)*m.sources * STRIP;
            double weight = weighted ? *m.weights++ : 1;
            for (int c = 0; c < STRIP; c++) sum[c] += weight * source[c];
        } while (++m.sources < end);
        ptrdiff_t target = step[1];
        if (target < m.num_slots)
            for (int c = 0; c < STRIP; c++) slots[target * STRIP + c] = sum[c];
        else
            for (int c = 0; c < STRIP; c++) lines[(target - m.num_slots) * STRIP + c] = (float)sum[c];
    }
}

/* ---- coordinate-wise rules ---- */

/* Compare-exchange: x becomes the minimum and y the maximum. */
#define ORDER(x, y) { float low_ = x < y ? x : y; y = x > y ? x : y; x = low_; }

/* Sorts RUN rows in each of STRIP columns; returns the largest magnitude. */
INLINE int32_t sort(const float *const rows[RUN], float *run) {
    const row_float *r0 = rows[0], *r1 = rows[1], *r2 = rows[2], *r3 = rows[3];
    const row_bits *b0 = (const row_bits *)r0, *b1 = (const row_bits *)r1;
    const row_bits *b2 = (const row_bits *)r2, *b3 = (const row_bits *)r3;
    int32_t largest = 0;
    COLUMN_BY_COLUMN
    for (int c = 0; c < STRIP; c++) {
        float x0 = r0[c], x1 = r1[c], x2 = r2[c], x3 = r3[c];
        int32_t size01 = larger(size_of(b0[c]), size_of(b1[c])), size23 = larger(size_of(b2[c]), size_of(b3[c]));
        largest = larger(largest, larger(size01, size23));
        ORDER(x0, x1) ORDER(x2, x3)
        ORDER(x0, x2) ORDER(x1, x3)
        ORDER(x1, x2)
        run[c] = x0, run[STRIP + c] = x1, run[2 * STRIP + c] = x2, run[3 * STRIP + c] = x3;
    }
    return largest;
}

/* Merges two sorted runs into a lower and an upper half. `what` selects the halves to store. */
INLINE void merge(float *low, float *high, int what) {
    COLUMN_BY_COLUMN
    for (int c = 0; c < STRIP; c++) {
        float x0 = low[c], x1 = low[STRIP + c], x2 = low[2 * STRIP + c], x3 = low[3 * STRIP + c];
        float y0 = high[c], y1 = high[STRIP + c], y2 = high[2 * STRIP + c], y3 = high[3 * STRIP + c];
        ORDER(x0, y0) ORDER(x1, y1) ORDER(x2, y2) ORDER(x3, y3)
        ORDER(x2, y0) ORDER(x3, y1)
        ORDER(x1, x2) ORDER(x3, y0) ORDER(y1, y2)
        if (what & MINIMUM) low[c] = x0, low[STRIP + c] = x1, low[2 * STRIP + c] = x2, low[3 * STRIP + c] = x3;
        if (what & MAXIMUM) high[c] = y0, high[STRIP + c] = y1, high[2 * STRIP + c] = y2, high[3 * STRIP + c] = y3;
    }
}

/* A Network of sorting_network.py. */
typedef struct {
    const int32_t *runs; /* three numbers each */
    const int32_t *kept;
    int num_runs, num_kept, num_lines;
} network;

/* Applies the network to STRIP columns of its inputs, which may be the lines themselves. Returns the largest
   magnitude. */
INLINE int32_t put_in_place(const float *const *inputs, ptrdiff_t start, int from_memory, network n, float *lines) {
    int32_t largest = 0;
    /* Full runs are sorted directly from the inputs, without a copy. */
    int direct = n.num_runs ? n.num_lines / RUN * RUN : 0;
    for (int i = direct; i < n.num_lines; i++)
        largest = larger(largest, copy(lines + (ptrdiff_t)i * STRIP, inputs[i] + start));
    /* Each step of the network prefetches later columns of a few rows. */
    int prefetched = from_memory ? 0 : n.num_lines, share = n.num_lines / (n.num_runs + 1) + 1;
    for (const int32_t *run = n.runs; run < n.runs + 3 * n.num_runs; run += 3) {
        for (int k = 0; k < share && prefetched < n.num_lines; k++)
            prefetch_ahead(inputs, n.num_lines, prefetched++, start);
        float *low = lines + (ptrdiff_t)run[0] * STRIP, *high = lines + (ptrdiff_t)run[1] * STRIP;
        if (low == high) {
            const float *copied[RUN] = {low, low + STRIP, low + 2 * STRIP, low + 3 * STRIP}, *taken[RUN];
            for (int k = 0; k < RUN; k++) taken[k] = run[0] < direct ? inputs[run[0] + k] + start : copied[k];
            int32_t size = sort(taken, low);
            if (run[0] < direct) largest = larger(largest, size); /* other runs may be padded with infinity */
        } else if (run[2] == BOTH) {
            merge(low, high, BOTH);
        } else if (run[2] == MINIMUM) {
            merge(low, high, MINIMUM);
        } else {
            merge(low, high, MAXIMUM);
        }
    }
    return largest;
}

/* Writes the mean of the kept lines for STRIP columns. */
INLINE void mean_of_kept(const float *lines, network n, float *out) {
    double sum[STRIP];
    for (int c = 0; c < STRIP; c++) sum[c] = 0;
    for (int k = 0; k < n.num_kept; k++) {
        const float *line = lines + (ptrdiff_t)n.kept[k] * STRIP;
        for (int c = 0; c < STRIP; c++) sum[c] += (double)line[c];
    }
    for (int c = 0; c < STRIP; c++) out[c] = (float)(sum[c] / (double)n.num_kept);
}

/* Writes the mean of the `count` values closest to the median of the sorted lines, for STRIP / 2 columns. The slots
   of kernel.py are independent, so each is completed in turn, and each line is widened only once. */
INLINE void mean_of_closest(const float *lines, ptrdiff_t num_lines, ptrdiff_t count, float *out) {
    enum { WIDTH = STRIP / 2 };
    const float *below = lines + (num_lines - 1) / 2 * STRIP, *above = lines + num_lines / 2 * STRIP;
    double middle[WIDTH], sum[WIDTH], slot[WIDTH], low[WIDTH];
    for (int c = 0; c < WIDTH; c++) middle[c] = (double)below[c] + (double)above[c], sum[c] = 0;
    for (ptrdiff_t first = 0; first < count; first++) {
        for (int c = 0; c < WIDTH; c++) slot[c] = low[c] = (double)lines[first * STRIP + c];
        for (ptrdiff_t k = first + count; k < num_lines; k += count)
            for (int c = 0; c < WIDTH; c++) {
                double high = (double)lines[k * STRIP + c];
                slot[c] = high + low[c] < middle[c] ? high : slot[c];
                low[c] = high;
            }
        for (int c = 0; c < WIDTH; c++) sum[c] += slot[c];
    }
    for (int c = 0; c < WIDTH; c++) out[c] = (float)(sum[c] / (double)count);
}

/* Mixes the rows unless `m` is NULL, and applies the network. Then averages the `closest` values nearest to the
   median, or the kept lines if `closest` is 0. Returns 0 or OUT_OF_MEMORY. */
VARIANTS int foedus_order_statistic(const float *const *rows, int num_rows, ptrdiff_t columns, const mixing *m,
                                    const network *n, int closest, float *out, int *finite) {
    ptrdiff_t num_lines = n->num_lines, num_padded = (num_lines + RUN - 1) / RUN * RUN, whole = columns / STRIP * STRIP;
    float *lines = zeros(num_padded, STRIP * sizeof(float));
    double *slots = zeros(m ? m->num_slots : 0, STRIP * sizeof(double));
    const float **mixed = zeros(num_lines, sizeof *mixed), **tail = padded_tail(rows, num_rows, whole, columns, STRIP);
    int allocated = lines && slots && mixed && tail;
    if (allocated) {
        for (ptrdiff_t i = 0; i < num_lines; i++) mixed[i] = lines + i * STRIP;
        for (ptrdiff_t c = num_lines * STRIP; c < num_padded * STRIP; c++) lines[c] = __builtin_inff();
        int32_t largest = 0;
        for (ptrdiff_t done = 0; done < columns; done += STRIP) {
            const float *const *inputs = done < whole ? rows : tail;
            ptrdiff_t start = done < whole ? done : 0;
            float last[STRIP], *means = done < whole ? out + done : last;
            if (m && m->weights) mix_strip(inputs, num_rows, start, *m, 1, slots, lines);
            else if (m) mix_strip(inputs, num_rows, start, *m, 0, slots, lines);
            largest = larger(largest, put_in_place(m ? mixed : inputs, m ? 0 : start, !m, *n, lines));
            if (closest)
                for (int c = 0; c < STRIP; c += STRIP / 2) mean_of_closest(lines + c, num_lines, closest, means + c);
            else
                mean_of_kept(lines, *n, means);
            if (means == last) memcpy(out + done, last, (size_t)(columns - done) * sizeof(float));
        }
        *finite = largest < INFINITE;
    }
    free(lines), free(slots), free(mixed), free(tail);
    return allocated ? 0 : OUT_OF_MEMORY;
}

VARIANTS void foedus_finite(const float *const *rows, int num_rows, ptrdiff_t columns, uint8_t *finite) {
    for (int i = 0; i < num_rows; i++) {
        int32_t largest = 0;
        for (ptrdiff_t c = 0; c < columns; c++) largest = larger(largest, size_of(((const row_bits *)rows[i])[c]));
        finite[i] = largest < INFINITE;
    }
}
